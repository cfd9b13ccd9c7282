"""Gives the rows of all workers to the metrics that cannot be combined from parts of a batch.

There are two kinds. A metric function that returns one number for a batch, such as a count or an
F1 score, is called with the whole batch unless its graph shows that the number is a mean over rows.
A metric that calls Python, where it may keep its state, is updated with the whole batch on every
worker.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.graph_analysis.row_analysis import RowAnalysis
from tf_syncdist.training.graph_analysis.tensor_kinds import INVARIANT, PerExample
from tf_syncdist.training.losses.loss_scale import LossScale
from tf_syncdist.training.losses.whole_batch import gather_batch
from tf_syncdist.training.metrics import own_logs
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.tf_internals import adapter, subgraphs

# Larger examples are not sent to all workers for the sake of a metric.
_MAX_EXAMPLE_BYTES = 2**20


@contextlib.contextmanager
def with_whole_batches(model: keras.Model, tracer: StepTracer) -> Iterator[None]:
    """Intercepts the updates of a model's own metrics while a step is traced or executed."""
    with contextlib.ExitStack() as stack:
        for metric in own_logs.each_metric(model.metrics):
            function = adapter.function_of_metric(metric)
            if not own_logs.is_of_keras(metric):
                update = functools.partial(_update, tracer, metric, metric.update_state)
                stack.enter_context(adapter.changed(metric, {"update_state": _unconverted(update)}))
            elif function is not None and not _module_of(function).startswith("keras."):
                call = functools.partial(_call, tracer, metric, function)
                changes = {adapter.METRIC_FUNCTION: _unconverted(call)}
                stack.enter_context(adapter.changed(metric, changes))
        yield


def _module_of(function: Any) -> str:
    return getattr(function, "__module__", None) or ""


def _unconverted(function: Callable) -> Callable:
    return adapter.own_code(lambda *args, **kwargs: function(*args, **kwargs))


def _call(tracer: StepTracer, metric: Any, function: Callable, *rows: Any, **options: Any) -> Any:
    """Calls a metric function, with the whole batch if its result needs that."""
    scale: object = tracer.loss_scale
    call = functools.partial(adapter.convert(function), **options)
    if scale is None or (isinstance(scale, LossScale) and scale.replicas < 2):
        return call(*rows)
    if tf.executing_eagerly():
        with tracer.scaling(None):
            needs_batch = getattr(call(*rows), "shape", ()) == ()
    else:
        graph = _trace(tracer, call, rows, {})
        needs_batch = graph is not None and _is_other_than_mean(graph)
    if not needs_batch:
        return call(*rows)
    if not isinstance(scale, LossScale):
        # The trial of the losses must not take the result for a sum that it has to scale.
        return tf.zeros((), metric.dtype)
    rows = _gathered(tracer, metric, rows) or rows
    with tracer.scaling(None):
        return call(*rows)


def _update(tracer: StepTracer, metric: Any, update: Callable, *args: Any, **kwargs: Any) -> Any:
    """Updates a metric of the program's own class, with the whole batch if it calls Python."""
    scale, update = tracer.loss_scale, adapter.convert(update)
    if scale is None or (isinstance(scale, LossScale) and scale.replicas < 2):
        return update(*args, **kwargs)
    if tf.executing_eagerly():
        uses_python = not metric.variables
    else:
        graph = _trace(tracer, update, args, kwargs)
        operations = () if graph is None else subgraphs.operations_in(graph)
        uses_python = any(op.type in subgraphs.PYTHON_CALLS for op in operations)
    if not uses_python:
        return update(*args, **kwargs)
    whole = _gathered(tracer, metric, (args, kwargs)) if isinstance(scale, LossScale) else None
    if whole is not None:
        args, kwargs = whole
        for variable in metric.variables:
            variable.value.covers_whole_batches = True
        # The devices of a worker share the metric's Python state.
        replica = tf.get_static_value(tf.distribute.get_replica_context().replica_id_in_sync_group)
        if replica % len(tracer.strategy.extended.worker_devices):
            return None
    elif isinstance(scale, LossScale):
        return update(*args, **kwargs)
    with tracer.scaling(None):
        return update(*args, **kwargs)


def _trace(tracer: StepTracer, function: Callable, args: tuple, kwargs: dict) -> tf.Graph | None:
    """Returns the graph of a function for batches of any size; `None` if it cannot be traced."""

    def spec_of(value: Any) -> Any:
        if not (isinstance(value, tf.Tensor) and value.shape.rank):
            return value
        return tf.TensorSpec([None, *value.shape[1:]], value.dtype)

    args, kwargs = tf.nest.map_structure(spec_of, (args, kwargs))
    traced = tf.function(lambda *a, **k: function(*a, **k), autograph=False)
    try:
        with tracer.at(None), tracer.scaling(None):
            return traced.get_concrete_function(*args, **kwargs).graph
    except Exception:  # noqa: BLE001 - the real call reports a mistake of the program
        return None


def _is_other_than_mean(graph: tf.Graph) -> bool:
    """Returns whether a function returns one number that is not known to be a mean over rows."""
    if len(graph.outputs) != 1 or graph.outputs[0].shape.rank != 0:
        return False
    result = graph.outputs[0].op
    while result.type in ("Cast", "Identity") and result.outputs[0].dtype.is_floating:
        result = result.inputs[0].op
    if result.type != "Mean":
        return True
    captured = {id(inner) for _, inner in graph.captures}
    kinds = [INVARIANT if id(tensor) in captured else PerExample() for tensor in graph.inputs]
    return not isinstance(RowAnalysis(graph, kinds).kind_of(result.inputs[0]), PerExample)


def _gathered(tracer: StepTracer, metric: Any, values: Any) -> Any:
    """Returns a nest with the rows of all replicas; `None` after a warning if that fails."""
    flat = tf.nest.flatten(values)
    places = [n for n, value in enumerate(flat) if tf.is_tensor(value) and value.shape.rank != 0]
    why_not = _why_not_gathered(tracer, [flat[place] for place in places])
    if why_not:
        tracer.say(
            f"the metric {metric.name!r} is computed from each worker's rows of a training batch, "
            f"so its value may differ from that of one process: {why_not}. Use its validation value"
        )
        return None
    if not places:
        return None
    for place, whole in zip(places, gather_batch([flat[place] for place in places]), strict=True):
        flat[place] = whole
    return tf.nest.pack_sequence_as(values, flat)


def _why_not_gathered(tracer: StepTracer, tensors: list[Any]) -> str:
    scale = tracer.loss_scale
    if tracer.piece is not None:
        return "an elastic job computes a batch in pieces"
    if tracer.leaves_worker() and (tracer.defers_updates or not tracer.may_exchange):
        return "with backup workers, `partial` or P3, a step cannot wait for the others' rows"
    is_nested = scale is None or scale.graph is not tf.compat.v1.get_default_graph()
    if is_nested or adapter.is_compiled():
        return "rows cannot be exchanged in a condition, a loop or a function that XLA compiles"
    for tensor in tensors:
        size = tensor.shape[1:].num_elements() if isinstance(tensor, tf.Tensor) else None
        if size is None or tensor.dtype == tf.string:
            return "its arguments are not numbers of a known shape"
        if size * tensor.dtype.size > _MAX_EXAMPLE_BYTES:
            return "its examples are larger than 1 MiB"
    return ""
