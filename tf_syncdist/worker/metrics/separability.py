"""Decides from its graph whether a metric update may be computed on parts of a batch.

An update is separable if the workers' combined states equal the state of a single process: each
variable adds a sum over examples, or keeps their maximum or minimum. Adding a batch mean or a
constant is not separable, because every worker would add its own. The checks are allowlists, so an
unknown operation can cost speed but not correctness.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import (
    graph_adapter,
    layer_adapter,
    op_types,
    subgraphs,
    variable_adapter,
)
from tf_syncdist.tf_internals.graph_analysis.row_analysis import RowAnalysis
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import (
    INVARIANT,
    UNKNOWN,
    PerExample,
    Sizes,
    TensorKind,
)
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.worker.metrics import own_logs

# Keras' losses that reduce the whole batch to one number. They are also used as metrics.
_BATCH_LOSSES = ("circle", "dice", "tversky")
_SUMS = ("Add", "AddN", "AddV2")
# The reduction over examples that each way of accumulating requires.
_REDUCTIONS = {**dict.fromkeys((*_SUMS, "Sub"), "Sum"), "Maximum": "Max", "Minimum": "Min"}
# The classes that implement Keras' own updates.
_KERAS_METRICS = {
    base
    for public in vars(keras.metrics).values()
    if isinstance(public, type)
    for base in public.__mro__
    if "update_state" in vars(base) and base is not keras.metrics.Metric
}


def is_builtin(metric: keras.metrics.Metric) -> bool:
    """Returns whether only Keras' code updates a metric, from each example independently."""
    return own_logs.is_of_keras(metric) and _has_builtin_function(metric)


def has_axis(metric: keras.metrics.Metric) -> bool:
    """Returns whether a metric's function works along an axis that the program can choose."""
    return layer_adapter.axis_of_metric(metric) is not None


def works_along_batch(metric: keras.metrics.Metric, arguments: Any) -> bool:
    """Returns whether a metric's axis is the batch axis, as in `PearsonCorrelation(axis=0)`."""
    axis = layer_adapter.axis_of_metric(metric)
    if axis is None:
        return False
    rank = max(
        (v.shape.rank or 0 for v in tf.nest.flatten(arguments) if tf.is_tensor(v)), default=0
    )
    return not {0, -rank}.isdisjoint(tf.nest.flatten(axis))


def _has_builtin_function(metric: keras.metrics.Metric) -> bool:
    function = layer_adapter.function_of_metric(metric)
    if function is None:
        return True
    if isinstance(function, keras.losses.Loss):
        if function.reduction != "sum_over_batch_size":
            return False
        function = getattr(function, "fn", function)
    module = getattr(function, "__module__", None) or ""
    return module.startswith("keras.") and getattr(function, "__name__", "") not in _BATCH_LOSSES


def has_explicit_aggregation(metric: keras.metrics.Metric) -> bool:
    """Returns whether the program has chosen how each variable of a metric is combined."""
    return bool(metric.variables) and all(v.aggregation != "sum" for v in metric.variables)


def is_separable(
    metric: keras.metrics.Metric, update: Callable, args: tuple, kwargs: dict
) -> bool | None:
    """Returns whether updating a metric per worker and merging provably equals a global update.

    It traces the update for batches of any size.

    Returns:
        `None` if the update cannot be traced, for example because it needs a static batch size.
    """
    delegated: list[tuple[keras.metrics.Metric, list]] = []
    args, kwargs = tf.nest.map_structure(_with_any_batch_size, (args, kwargs))

    def trace(*args: Any, **kwargs: Any) -> None:
        update(*args, **kwargs)

    with contextlib.ExitStack() as stack:
        for owner in _KERAS_METRICS:
            record = functools.partial(_record, delegated, owner)
            stack.enter_context(replaced_here(owner, "update_state", record))
        try:
            graph = tf.function(trace, autograph=False).get_concrete_function(*args, **kwargs).graph
        except Exception:  # noqa: BLE001 - the real call reports a mistake of the program
            return None
    if any(op.type in op_types.PYTHON_CALLS for op in subgraphs.operations_in(graph)):
        return False
    are_dense = all(
        isinstance(value, tf.TensorSpec) or not tf.is_tensor(value) or value.shape.rank == 0
        for value in tf.nest.flatten((args, kwargs))
    )
    update_graph = _UpdateGraph(graph, metric, are_dense)
    return all(map(update_graph.keeps_state_separable, graph.get_operations())) and all(
        update_graph.is_separable_input(*call) for call in delegated
    )


def _with_any_batch_size(value: Any) -> Any:
    if not (isinstance(value, tf.Tensor) and value.shape.rank):
        return value
    return tf.TensorSpec([None, *value.shape[1:]], value.dtype)


def _record(
    calls: list, owner: type, original: Callable, metric: Any, /, *args: Any, **kwargs: Any
) -> None:
    """Replaces a built-in `update_state`, appending its arguments to `calls` for later analysis.

    Such a call is separable if its arguments are. A `MeanMetricWrapper` of a custom function is
    traced instead.
    """
    is_per_example = _has_builtin_function(metric) and not works_along_batch(metric, (args, kwargs))
    if owner is keras.metrics.MeanMetricWrapper and not is_per_example:
        graph_adapter.convert(original)(metric, *args, **kwargs)
    else:
        calls.append((metric, [v for v in tf.nest.flatten((args, kwargs)) if v is not None]))


class _UpdateGraph:
    """The graph of one `update_state`, with the kind of each tensor.

    Args:
        graph: Traced with an unknown batch size.
        metric: The metric that the graph updates.
        are_dense: Whether all arguments are dense tensors, whose first axis is the batch axis.
    """

    def __init__(self, graph: tf.Graph, metric: keras.metrics.Metric, are_dense: bool) -> None:
        variables = {
            id(c.handle): v for v in metric.variables for c in variable_adapter.components(v.value)
        }
        captured: dict[str, TensorKind] = {}
        self._explicit: set[str] = set()
        for outer, inner in graph.captures:
            variable = variables.get(id(outer))
            # The metric's state differs between workers, and so may any tensor of the step.
            is_local = tf.is_symbolic_tensor(outer) and outer.dtype != tf.resource
            captured[inner.name] = UNKNOWN if is_local or variable is not None else INVARIANT
            if variable is not None and variable.aggregation != "sum":
                self._explicit.add(inner.name)

        def kind_of_input(tensor: tf.Tensor) -> TensorKind:
            has_rows = are_dense and tensor.shape.rank and tensor.shape[0] is None
            return captured.get(tensor.name, PerExample() if has_rows else UNKNOWN)

        self._kind_of = RowAnalysis(graph, list(map(kind_of_input, graph.inputs))).kind_of

    def keeps_state_separable(self, op: tf.Operation) -> bool:
        """Returns whether an op's variable write, if any, can be merged exactly across workers."""
        handles = [t for t in op.inputs if t.dtype == tf.resource and t.name not in self._explicit]
        if not handles or op.type in op_types.READS:
            return True
        if op.type in ("AssignAddVariableOp", "AssignSubVariableOp"):
            return self._is_reduced(op.inputs[1], "Sum")
        if op.type != "AssignVariableOp":
            return False
        value = _source(op.inputs[1])
        return value.op.type in _REDUCTIONS and self._accumulates(
            value, handles[0], _REDUCTIONS[value.op.type]
        )

    def is_separable_input(self, metric: keras.metrics.Metric, values: Sequence[Any]) -> bool:
        """Returns whether one of Keras' metrics can be updated with these values on each worker."""
        if not all(isinstance(value, tf.Tensor) for value in values):
            return False
        if isinstance(metric, keras.metrics.Mean) and len(values) == 1 and values[0].shape == ():
            # `means.update_mean` weights a scalar by the worker's share of the batch.
            return self._reduces_examples(_source(values[0]).op, "Mean")
        return all(self._kind_of(value) == PerExample() for value in values)

    def _accumulates(self, value: tf.Tensor, handle: tf.Tensor, reduction: str) -> bool:
        """Returns whether `value` is the variable's old value combined with a batch reduction."""
        op = _source(value).op
        if op.type == "ReadVariableOp":
            return op.inputs[0] is handle
        if _REDUCTIONS.get(op.type) != reduction:
            return False
        rest = [t for t in op.inputs if not self._is_reduced(t, reduction)]
        if len(rest) != 1 or (op.type == "Sub" and rest[0] is not op.inputs[0]):
            return False
        return self._accumulates(rest[0], handle, reduction)

    def _is_reduced(self, value: tf.Tensor, reduction: str) -> bool:
        """Returns whether a batch's value is the "Sum", "Max" or "Min" of those of its parts."""
        value = _source(value)
        op, inputs = value.op, list(value.op.inputs)
        if self._reduces_examples(op, reduction):
            return True
        if reduction == "Sum" and self._counts_examples(value):
            return True
        if _REDUCTIONS.get(op.type) == reduction:
            return all(self._is_reduced(t, reduction) for t in inputs)
        # These commute with the reduction if their other input is the same on all workers.
        commuting = ["ExpandDims", "Reshape", "Squeeze", reduction]
        if reduction == "Sum":
            commuting += ["Mul", "Neg", "RealDiv"]
        if op.type == "Mul" and self._kind_of(inputs[0]) == INVARIANT:
            inputs.reverse()
        return (
            op.type in commuting
            and all(self._kind_of(t) == INVARIANT for t in inputs[1:])
            and self._is_reduced(inputs[0], reduction)
        )

    def _reduces_examples(self, op: tf.Operation, reduction: str) -> bool:
        if op.type != reduction:
            return False
        kind, rank = self._kind_of(op.inputs[0]), op.inputs[0].shape.rank
        axes = tf.get_static_value(op.inputs[1])
        if not isinstance(kind, PerExample) or not rank or axes is None:
            return False
        return kind.axis in axes.reshape(-1) % rank

    def _counts_examples(self, value: tf.Tensor) -> bool:
        if value.op.type == "Size":
            return isinstance(self._kind_of(value.op.inputs[0]), PerExample)
        kind = self._kind_of(value)
        return isinstance(kind, Sizes) and bool(kind.is_batch.all())


def _source(value: tf.Tensor) -> tf.Tensor:
    """Follows a tensor back through identities, and casts that keep its value up to rounding."""
    while value.op.type == "Identity" or (value.op.type == "Cast" and _keeps_number(value.op)):
        value = value.op.inputs[0]
    return value


def _keeps_number(cast: tf.Operation) -> bool:
    before, after = cast.inputs[0].dtype, cast.outputs[0].dtype
    return after.is_floating or (before.is_integer and after in (tf.int32, tf.int64))
