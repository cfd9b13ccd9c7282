"""What a traced function does to variables, read from its graph.

A worker that comes too late for a round applies the round's result through the optimizers and
skips the rest of the training function. That is right only if nothing else of lasting effect is
skipped: whatever the function writes besides has to be written by the replay too.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_hooks, op_types, subgraphs, variable_adapter
from tf_syncdist.tf_internals.graph_analysis import update_rules
from tf_syncdist.tf_internals.graph_analysis.reordering import Followers as Followers
from tf_syncdist.tf_internals.graph_analysis.update_rules import EXCHANGE_NAME

# What is summed as what.
SUM_DTYPES = {
    tf.float16: tf.float32,
    tf.bfloat16: tf.float32,
    tf.float32: tf.float32,
    tf.float64: tf.float64,
    tf.int32: tf.int32,
    tf.int64: tf.int64,
}


def count_writes(function: Any) -> Counter[int]:
    """Returns how many operations write each variable, those in called functions included."""
    writes = update_rules.writes_of(function)
    return Counter({variable: len(rules) for variable, rules in writes.items()})


def handles_of(graph: tf.Graph, variables: Iterable[tf.Variable]) -> dict[int, tf.Variable]:
    """Returns the graph's tensors, by their identity, through which it reaches variables."""
    return {id(handle): v for handle, v in variable_adapter.captured_by(graph, variables)}


def first_used(graph: tf.Graph, begin: int, variables: Iterable[tf.Variable]) -> str:
    """Returns the first of these variables that the graph uses from an operation on, or nothing."""
    handles = handles_of(graph, variables)
    inputs = (t for op in graph.get_operations()[begin:] for t in op.inputs)
    used = next((handles[id(t)] for t in inputs if id(t) in handles), None)
    return "" if used is None else used.name.split(":")[0]


def has_exchange(function: Any) -> bool:
    graph_def = function.graph.as_graph_def()
    bodies = [graph_def.node, *(f.node_def for f in graph_def.library.function)]
    return any(EXCHANGE_NAME in node.name for nodes in bodies for node in nodes)


def has_nested_exchange(graph: tf.Graph) -> bool:
    """Returns whether a function that the graph calls, directly or not, has an all-reduce."""
    callers = (op for op in graph.get_operations() if op.type in op_types.CALLS)
    called = (inner for op in callers for inner in subgraphs.called_by(op))
    return any(EXCHANGE_NAME in op.name for one in called for op in subgraphs.operations_in(one))


def nesting(root: Any) -> tuple[str, ...]:
    """Returns the kinds of graphs from the current one outwards to `root`, without it."""
    kinds = []
    graph = tf.compat.v1.get_default_graph()
    while graph is not root and graph is not None:
        kinds.append(type(graph).__name__)
        graph = getattr(graph, "outer_graph", None)
    return tuple(kinds)


class Emitted:
    """An operation that others are to wait for, also across conditions and loops.

    TensorFlow keeps a condition in order only with what uses the same variables.

    Args:
        root: The graph that it is in, directly or not.
    """

    def __init__(self, operation: tf.Operation, root: Any) -> None:
        self._operation = operation
        # How many operations each graph around it has; what contains it is made next there.
        self._counts: dict[Any, int] = {}
        graph = operation.graph
        while graph is not root and (graph := getattr(graph, "outer_graph", None)) is not None:
            self._counts[graph] = len(graph.get_operations())

    def awaited(self) -> list[tf.Operation]:
        """Returns what the current graph has to wait for, so that this operation is done."""
        graph = tf.compat.v1.get_default_graph()
        while graph is not self._operation.graph:
            if graph in self._counts:
                later = graph.get_operations()[self._counts[graph] :]
                return [op for op in later if op.type in op_types.STATEFUL_CONTAINERS][:1]
            if not type(graph).__name__.startswith(("CondBranch", "WhileBody")):
                return []  # A function may be called from other graphs, too.
            graph = graph.outer_graph
        return [self._operation]


def ordering_calls() -> contextlib.AbstractContextManager:
    """Returns a context in which function calls that all-reduce run in the order of the program.

    Workers match all-reduces by their order, but TensorFlow runs two `tf.function`s concurrently
    if they share no variable. `Emitted` cannot order them, since a function may be traced once and
    called many times.
    """
    latest: dict[tf.Graph, tf.Operation] = {}

    def create_in_order(op_type: str, inputs: list[tf.Tensor], create: Callable) -> tf.Operation:
        op = create(inputs)
        if op_type not in (*op_types.STATEFUL_CONTAINERS, "PyFunc"):
            return op
        if any(EXCHANGE_NAME in inner.name for inner in subgraphs.operations_of(op)):
            previous, latest[op.graph] = latest.get(op.graph), op
            if previous is not None and previous not in op.control_inputs:
                # The operation had to exist before its functions could be inspected.
                getattr(op, graph_adapter.ADD_CONTROL_INPUT)(previous)
        return op

    return op_hooks.in_graphs(create_in_order)


def remembered(like: Any, read: Callable[[], Sequence[np.ndarray] | None]) -> Any:
    """Emits a nest like another one of tensors or specs, with what `read` returns in their places.

    They are zeros if it returns `None`.
    """
    flat = tf.nest.flatten(like, expand_composites=True)
    tensors = {n: v for n, v in enumerate(flat) if tf.is_tensor(v) or isinstance(v, tf.TensorSpec)}
    for place in [n for n, v in tensors.items() if v.dtype == tf.variant]:
        # Python cannot hold it.
        flat[place] = tf.raw_ops.OptionalNone()
        del tensors[place]

    def values() -> Sequence[np.ndarray]:
        return read() or [
            np.zeros([d or 0 for d in t.shape], t.dtype.as_numpy_dtype) for t in tensors.values()
        ]

    if tensors:
        found = tf.numpy_function(values, [], [t.dtype for t in tensors.values()])
        for (place, tensor), value in zip(tensors.items(), found, strict=True):
            value.set_shape(tensor.shape)
            flat[place] = value
    return tf.nest.pack_sequence_as(like, flat, expand_composites=True)
