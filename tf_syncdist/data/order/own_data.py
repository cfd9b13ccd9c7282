"""Decides which parts of a pipeline stay common when each worker reads its own data.

Such workers have to shuffle differently, or they would all train on the same batches. But a
pipeline may also partition the data itself, as in `shuffle(...).shard(...)`. Everything before such
a partition keeps the common order.
"""

from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.data.order.randomness import kinds_of_results, nodes_of_batches
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import UNKNOWN

# Transformations that cannot select a worker's elements by their position.
_NOT_PARTITIONING = (
    *nodes.REARRANGING,
    *nodes.EXPANDING,
    *("DirectedInterleave", "Filter", "GroupByWindow", "IgnoreErrors"),
)


class WorkerPart(NamedTuple):
    """Identifies one of the parts into which the strategy has divided a source.

    Attributes:
        shares: The relative sizes of the parts, if they differ.
    """

    worker: int
    num_workers: int
    shares: tuple[int, ...] = ()

    @property
    def share(self) -> int:
        return self.shares[self.worker] if self.shares else 1


def mark_part(node: tf.data.Dataset, part: WorkerPart) -> tf.data.Dataset:
    """Records that a node, and any copy of it, yields only one worker's part."""
    vars(node)["_tf_syncdist_part"] = part
    return node


def part_of(node: tf.data.Dataset) -> WorkerPart | None:
    return vars(node).get("_tf_syncdist_part")


def nodes_before_partition(dataset: tf.data.Dataset) -> set[int]:
    """Returns the ids of the dataset nodes upstream of a split by position, such as `shard`."""
    of_batches = nodes_of_batches(dataset)
    found: set[int] = set()
    for node in reversed(list(nodes.walk(dataset))):
        if id(node) in found or _may_partition(node, id(node) in of_batches):
            found.update(map(id, nodes.inputs(node)))
    return found


def is_whole_pass(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline yields all numbers of its sources, and depends on nothing else."""
    kinds = (*nodes.REARRANGING, *nodes.MAPS, "TensorSlice", "Zip")
    pipeline = list(nodes.walk(dataset))
    functions = [function for node in pipeline for function in nodes.functions(node)]
    # Equal names may stand for other files on each host.
    has_names = any(t.dtype == tf.string for node in pipeline for t in nodes.source_tensors(node))
    reads_files = any(op.type == "ReadFile" for each in functions for op in each.operations)
    is_opaque = any(
        each.python_calls or len(each.variables) > len(each.generator_states) for each in functions
    )
    is_plain = all(nodes.kind(node) in kinds for node in pipeline) and dataset.cardinality() > 0
    return bool(is_plain) and not (has_names or reads_files or is_opaque)


def _may_partition(node: tf.data.Dataset, is_of_batches: bool) -> bool:
    name = nodes.kind(node)
    if name == "Take":
        # A fixed order with `take` is one half of a split; a changing one is a sample.
        shuffles = (each for each in nodes.walk(node) if nodes.kind(each) == "Shuffle")
        return not all(map(nodes.reshuffles, shuffles))
    if name == "Zip":
        # `enumerate` zips a range, and a `filter` may then select by the index.
        return any(nodes.kind(source) == "Range" for source in nodes.inputs(node))
    if name in nodes.MAPS:
        (function,) = nodes.functions(node)
        slices = any(op.type in ("Slice", "Split", "StridedSlice") for op in function.operations)
        return is_of_batches and slices and all(k == UNKNOWN for k in kinds_of_results(function))
    return name not in _NOT_PARTITIONING
