"""Describes where a tf.data pipeline is cut into the workers' parts.

Nodes before a cut are *common*: all workers compute the same elements. Nodes after it are *own*.
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.data.batches.sections import Section
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.shuffles import SHUFFLES
from tf_syncdist.data.sources.record_files import OwnFiles
from tf_syncdist.tf_internals.datasets import nodes


class Moved(NamedTuple):
    """A node that selects by position, such as `take`, and therefore runs before the cut.

    Attributes:
        node: The script's node.
        factor: Multiplies the count of a `take` or `skip` that has moved ahead of `batch`.
    """

    node: tf.data.Dataset
    factor: int = 1


@dataclasses.dataclass(frozen=True, eq=False)
class Cut:
    """Assigns the elements of a common node to the workers, round-robin by default.

    Attributes:
        node: The last common node.
        moved: The nodes to apply to it first, in order.
        block: How many consecutive elements go to the same worker.
        is_scattered: Whether the turns are irregular. Otherwise one worker could get a single class
            of a source that alternates, or nothing after a `filter` with a period.
        ignores_errors: Whether a later `ignore_errors` continues after an element has failed.
        rotates: Whether the turns shift in each pass.
        own_files: The worker of each element, if the elements name record files.
        files: If `node` opens files in a changing order, their list. Workers then take turns within
            each file, so that their parts stay the same.
        section: Which elements of a pass are divided.
        head: The number of elements in the head; with `own_files`, of the records of each file.
        window: If not 0, the head is a sample of at most this many first elements or records.
    """

    node: tf.data.Dataset
    moved: tuple[Moved, ...] = ()
    block: int = 1
    is_scattered: bool = False
    ignores_errors: bool = False
    rotates: bool = False
    own_files: OwnFiles | None = None
    files: tf.data.Dataset | None = None
    section: Section = Section.WHOLE
    head: tuple[int, ...] = ()
    window: int = 0

    @property
    def owners(self) -> tuple[int, ...]:
        return self.own_files.owners if self.own_files else ()

    @property
    def common_nodes(self) -> list[tf.data.Dataset]:
        """The nodes that determine a worker's part."""
        if self.files is not None:
            return [*nodes.walk(self.files), self.node]
        return [*nodes.walk(self.node), *(each.node for each in self.moved)]

    @property
    def varies(self) -> bool:
        """Whether a worker gets other elements in each pass."""
        return self.rotates or any(map(draws_order, self.common_nodes))


@dataclasses.dataclass(frozen=True, eq=False)
class OwnNode:
    """A node of the script that each worker applies to its own part of the node's inputs."""

    node: tf.data.Dataset
    inputs: tuple[SourcePlan, ...]


SourcePlan = Cut | OwnNode


def _walk(plan: SourcePlan) -> Iterator[SourcePlan]:
    for below in plan.inputs if isinstance(plan, OwnNode) else ():
        yield from _walk(below)
    yield plan


def cuts_of(plan: SourcePlan) -> list[Cut]:
    return [each for each in _walk(plan) if isinstance(each, Cut)]


def map_cuts(plan: SourcePlan, change: Callable[[Cut], Cut]) -> SourcePlan:
    if isinstance(plan, Cut):
        return change(plan)
    return OwnNode(plan.node, tuple(map_cuts(below, change) for below in plan.inputs))


def own_nodes(plan: SourcePlan) -> list[tf.data.Dataset]:
    return [each.node for each in _walk(plan) if isinstance(each, OwnNode)]


def common_nodes(plan: SourcePlan) -> list[tf.data.Dataset]:
    return [node for cut in cuts_of(plan) for node in cut.common_nodes]


def without_last_repeat(plan: SourcePlan) -> tuple[SourcePlan, int] | None:
    """Returns the plan and length of one pass, if the pipeline repeats its batches without end."""
    if isinstance(plan, Cut):
        return None
    kind = nodes.kind(plan.node)
    if kind == "Repeat" and nodes.argument(plan.node, "count") < 0:
        return plan.inputs[0], int(nodes.inputs(plan.node)[0].cardinality())
    if kind not in (*nodes.MAPS, "Options", "Prefetch"):
        return None
    below = without_last_repeat(plan.inputs[0])
    return below and (OwnNode(plan.node, (below[0],)), below[1])


def has_fixed_parts(plan: SourcePlan) -> bool:
    """Returns whether a worker may get the same examples in every pass."""
    has_cache = any(nodes.kind(node) in nodes.CACHES for node in own_nodes(plan))
    return has_cache or not all(cut.varies for cut in cuts_of(plan))


def drops_own_remainders(plan: SourcePlan) -> bool:
    """Returns whether `drop_remainder` may drop a short batch on each worker, and not just one."""
    for own in _walk(plan):
        is_batch = isinstance(own, OwnNode) and nodes.kind(own.node) in nodes.BATCHES
        if is_batch and nodes.Batching(own.node).drops_remainder:
            kinds = {nodes.kind(node) for node in own_nodes(own)}
            is_regrouped = any(cut.block == 1 for cut in cuts_of(own))
            is_repeated = any(nodes.kind(node) == "Repeat" for node in nodes.walk(own.node))
            if (
                is_regrouped or kinds & {"Concatenate", "Filter", "IgnoreErrors"}
            ) and not is_repeated:
                return True
    return False


def signature(plan: SourcePlan) -> int:
    """Returns a number that differs between two plans that give a worker different elements."""
    return derive_seed(
        [
            (
                [_selection_of(node) for node in cut.common_nodes],
                [each.factor for each in cut.moved],
                (cut.block, cut.is_scattered, cut.owners),
            )
            for cut in cuts_of(plan)
        ]
    )


def _selection_of(node: tf.data.Dataset) -> tuple:
    kind = nodes.kind(node)
    if kind in SHUFFLES and nodes.has_explicit_seed(node):
        return kind, nodes.seeds(node)
    names = {"Take": ["count"], "Skip": ["count"], "Shard": ["num_shards", "index"]}
    return kind, [nodes.argument(node, name) for name in names.get(kind, ())]


def draws_order(node: tf.data.Dataset) -> bool:
    """Returns whether a node draws a new order in each pass."""
    if nodes.kind(node) == "Scan":
        # Hugging Face's `to_tf_dataset` permutes the indices in a `scan`.
        return nodes.functions(node)[0].is_random
    return nodes.kind(node) in SHUFFLES and nodes.reshuffles(node)


def calls_python(node: tf.data.Dataset) -> bool:
    return any(function.python_calls for function in nodes.functions(node))
