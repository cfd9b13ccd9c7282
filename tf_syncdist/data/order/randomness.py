"""Finds the random numbers in a pipeline that all workers have to share.

Workers divide the data by position, so they must agree on every random number that decides which
example is where: a random `filter`, a `shuffle` inside `interleave`, a permutation of a batch's
rows. Such a function is *order-relevant*. Random numbers that only change the values of an example,
as augmentation does, are not shared: each row is used by one worker only.
"""

import tensorflow as tf

from tf_syncdist.tf_internals import op_types, subgraphs
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction, seeds_of
from tf_syncdist.tf_internals.graph_analysis.dependencies import Dependencies
from tf_syncdist.tf_internals.graph_analysis.row_analysis import RowAnalysis
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import (
    INVARIANT,
    RANDOM_KEY,
    UNKNOWN,
    PerExample,
    TensorKind,
)

# A tensor's labels are the ids of the nodes whose random numbers or Python code it depends on.
Labels = frozenset[int]
_NONE: Labels = frozenset()
# Labels a tensor that depends on a function's argument; no node has this id.
_ARGUMENT: Labels = frozenset([0])

# Transformations that never look at the values of elements, and keep their components apart.
_VALUE_BLIND = (*nodes.REARRANGING, "IgnoreErrors", "Shard", "Skip", "Take")
_VALUE_BLIND_OPS = """BatchDatasetV2 Identity MapDataset OptionsDataset PaddedBatchDatasetV2
    ParallelMapDatasetV2 PrefetchDataset RepeatDataset ShuffleDatasetV3 SkipDataset
    TakeDataset""".split()
# Operations with which a function selects rows by their values.
_SELECTING_OPS = ("TopKV2", "Unique", "UniqueV2", "Where")


class Randomness:
    """The result of the analysis for one pipeline.

    Args:
        dataset: The pipeline; its elements are batches.
        slices_batches: Whether workers take different rows of a batch, rather than whole batches.
    """

    def __init__(self, dataset: tf.data.Dataset, slices_batches: bool = True) -> None:
        self._dataset = dataset  # Keeps the ids of its nodes valid.
        self._labels: dict[int, list[Labels]] = {}
        self._relevant: set[int] = set()
        self._in_tensorflow: set[int] = set()
        self._in_python: set[int] = set()
        self._in_python_threads: set[int] = set()
        self._of_batches = nodes_of_batches(dataset) if slices_batches else set()
        for node in nodes.walk(dataset):
            if any(function.is_random for function in nodes.functions(node)):
                self._in_tensorflow.add(id(node))
            if any(function.python_calls for function in nodes.functions(node)):
                self._in_python.add(id(node))
                if nodes.parallel_calls(node) not in (None, 1):
                    self._in_python_threads.add(id(node))
            self._labels[id(node)] = self._propagate(node)

    def is_order_relevant(self, node: tf.data.Dataset) -> bool:
        """Returns whether a node's random numbers or Python code may affect the order."""
        return id(nodes.origin(node)) in self._relevant

    def unshared_leaves(self, node: tf.data.Dataset, in_python: bool) -> list[bool]:
        """Returns, for each element component, whether randomness makes it differ by worker.

        Args:
            node: A node of the pipeline.
            in_python: Whether Python code draws different numbers on each worker.
        """
        # Threads take the numbers of a shared generator in another order on each worker.
        in_python = in_python or bool(self._in_python_threads - self._relevant)
        unshared = self._in_tensorflow | (self._in_python if in_python else set())
        unshared -= self._relevant
        return [bool(labels & unshared) for labels in self._labels[id(node)]]

    def _propagate(self, node: tf.data.Dataset) -> list[Labels]:
        """Returns the random sources of each output component; records those that affect order."""
        name, count = nodes.kind(node), len(tf.nest.flatten(node.element_spec))
        given = [self._labels[id(source)] for source in nodes.inputs(node)]
        if name == "Zip":
            return [labels for branch in given for labels in branch]
        if name in nodes.MAPS:
            return self._through_map(node, given[0])
        if name in ("Filter", "TakeWhile", "GroupByWindow"):
            decision, *others = nodes.functions(node)
            self._relevant.update(*_through(decision, given[0], id(node)).output_labels)
            if any(function.is_random or function.python_calls for function in others):
                self._relevant.add(id(node))
        elif name == "DirectedInterleave":
            self._relevant.update(*given.pop(0))
        elif name not in _VALUE_BLIND and not (name == "Unbatch" and _has_static_rows(node)):
            self._relevant.update(*(labels for branch in given for labels in branch))
            if not all(map(_changes_values_only, nodes.functions(node))):
                self._relevant.add(id(node))
            return [frozenset([id(node)])] * count
        if any(len(branch) != count for branch in given):
            return [_NONE.union(*(labels for branch in given for labels in branch))] * count
        return [_NONE.union(*column) for column in zip(*given, strict=True)]

    def _through_map(self, node: tf.data.Dataset, given: list[Labels]) -> list[Labels]:
        (function,) = nodes.functions(node)
        found = _through(function, [labels | _ARGUMENT for labels in given], id(node))
        if id(node) in self._of_batches:
            # An output that no random number touches ties each row to its example.
            is_anchored = any(0 in each and id(node) not in each for each in found.output_labels)
            is_random = function.is_random or function.python_calls
            if is_random and not is_anchored and not is_row_wise(function):
                self._relevant.add(id(node))
            self._relevant.update(*(found.by_operation.get(op, _NONE) for op in _SELECTING_OPS))
        outputs = [labels - _ARGUMENT for labels in found.output_labels]
        return _by_leaf(outputs, node.element_spec)


def _through(function: DatasetFunction, leaves: list[Labels], label: int) -> Dependencies[int]:
    """Traces which sources of randomness each output of a dataset function depends on.

    `leaves` holds the sources of its inputs; `label` identifies the function's own randomness.
    """
    specs = tf.nest.flatten(function.input_spec)
    arguments = [each for each, spec in zip(leaves, specs, strict=True) if not nodes.has_none(spec)]
    if len(arguments) != len(function.arguments):
        arguments = [_NONE.union(*leaves)] * len(function.arguments)
    own = frozenset([label])
    captures = [own if is_state else _NONE for is_state in function.captures_generator]

    def labels_of(op: tf.Operation) -> Labels:
        return own if seeds_of(op) is not None or op.type in op_types.PYTHON_CALLS else _NONE

    return Dependencies(function.graph, [*arguments, *captures], labels_of)


def _by_leaf(tensors: list[Labels], spec: object) -> list[Labels]:
    """Regroups per-tensor sets of random sources by the components of the element `spec`."""
    is_none = [nodes.has_none(leaf) for leaf in tf.nest.flatten(spec)]
    if is_none.count(False) != len(tensors):
        return [_NONE.union(*tensors)] * len(is_none)
    remaining = iter(tensors)
    return [_NONE if skipped else next(remaining) for skipped in is_none]


def _has_static_rows(unbatched: tf.data.Dataset) -> bool:
    specs = tf.nest.flatten(nodes.inputs(unbatched)[0].element_spec)
    return any(isinstance(s, tf.TensorSpec) and s.shape[:1].is_fully_defined() for s in specs)


def _changes_values_only(function: DatasetFunction) -> bool:
    """Returns whether a function that returns a dataset is random only in that dataset's `map`s."""
    random_datasets: set[tf.Operation] = set()
    for op in function.graph.get_operations():
        reads_random = any(tensor.op in random_datasets for tensor in op.inputs)
        if reads_random and op.type not in _VALUE_BLIND_OPS:
            return False
        draws = any(
            seeds_of(inner) is not None or inner.type in op_types.PYTHON_CALLS
            for inner in subgraphs.operations_of(op)
        )
        if draws and "MapDataset" not in op.type:
            return False
        if draws or reads_random:
            random_datasets.add(op)
    return not function.generator_states


def is_seeded_map(node: tf.data.Dataset) -> bool:
    return nodes.kind(node) in nodes.MAPS and nodes.functions(node)[0].is_seeded


def nodes_of_batches(dataset: tf.data.Dataset) -> set[int]:
    """Returns the ids of the nodes whose elements are batches rather than examples."""
    batching = (*nodes.BATCHES, "GroupByWindow")
    after_batch: set[int] = set()
    for node in nodes.walk(dataset):
        is_inherited = any(id(source) in after_batch for source in nodes.inputs(node))
        if nodes.kind(node) in batching or (is_inherited and nodes.kind(node) != "Unbatch"):
            after_batch.add(id(node))
    # A source may also yield batches that the program has made itself.
    never_batched = {id(dataset)}
    for node in reversed(list(nodes.walk(dataset))):
        if id(node) in never_batched and nodes.kind(node) not in batching:
            never_batched.update(map(id, nodes.inputs(node)))
    return after_batch | never_batched


def _analyze_rows(function: DatasetFunction) -> RowAnalysis | None:
    specs = [spec for spec in tf.nest.flatten(function.input_spec) if not nodes.has_none(spec)]
    if not all(isinstance(spec, tf.TensorSpec) and spec.shape.rank is not None for spec in specs):
        return None
    arguments = [PerExample() if spec.shape.rank else INVARIANT for spec in specs]
    captures = [RANDOM_KEY if is_state else INVARIANT for is_state in function.captures_generator]
    return RowAnalysis(function.graph, [*arguments, *captures])


def kinds_of_results(function: DatasetFunction) -> list[TensorKind]:
    """Returns how each result of a function of a batch depends on the batch."""
    analysis = _analyze_rows(function)
    if analysis is None or analysis.has_unproven_effects:
        return [UNKNOWN] * len(function.graph.outputs)
    return analysis.output_kinds


def depends_on_batch(node: tf.data.Dataset) -> bool:
    """Returns whether a `map` over batches may do more than transform each example."""
    (function,) = nodes.functions(node)
    analysis = _analyze_rows(function)
    # A static batch size may have become a constant of the graph, or be checked at run time.
    return analysis is None or analysis.states_batch_size or not is_row_wise(function)


def is_row_wise(function: DatasetFunction) -> bool:
    """Returns whether each row of the results depends only on the same row of the batch."""
    kinds = kinds_of_results(function)
    return PerExample() in kinds and all(
        kind == PerExample() or (kind == INVARIANT and tensor.shape.rank == 0)
        for kind, tensor in zip(kinds, function.graph.outputs, strict=True)
    )
