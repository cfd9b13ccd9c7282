"""Passes the examples of all workers to metrics that cannot be combined from parts of a batch.

A custom metric or metric function is updated with a worker's own examples only if its graph proves
that the update is separable (see `separability.py`). Otherwise every worker updates it with the
whole batch. Where that is impossible, the loss analysis records a doubt.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import doubts
from tf_syncdist.loss_weighting.probe import MAX_EXAMPLE_BYTES, StepProbe, example_bytes
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.loss_weighting.whole_batch import gather_batch
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import graph_adapter, overriding
from tf_syncdist.tf_internals.nested_metrics import each_metric
from tf_syncdist.worker.metrics import separability


@contextlib.contextmanager
def with_whole_batches(model: keras.Model, tracer: StepTracer) -> Iterator[None]:
    """Returns a context in which the metrics that need it are updated with the global batch.

    It intercepts the updates of the model's metrics while a step is traced or executed.
    """
    is_eager = bool(model.run_eagerly) or tf.config.functions_run_eagerly()
    with _intercepted(model, functools.partial(_update, tracer, is_eager)):
        yield


@contextlib.contextmanager
def detecting(model: keras.Model, tracer: StepTracer) -> Iterator[list[str]]:
    """Yields a list to which a trace of the step adds the metrics that need the global batch."""
    names: list[str] = []

    def record(metric: Any, update: Callable, /, *args: Any, **kwargs: Any) -> Any:
        update = graph_adapter.convert(update)
        has_rows = any(map(_has_rows, tf.nest.flatten((args, kwargs))))
        is_outermost = tracer.replica_weighting is None
        if (
            has_rows
            and is_outermost
            and _is_separable(tracer, False, metric, update, args, kwargs) is False
        ):
            names.append(metric.name)
        return update(*args, **kwargs)

    with _intercepted(model, record):
        yield names


@contextlib.contextmanager
def _intercepted(model: keras.Model, handler: Callable) -> Iterator[None]:
    """Passes updates to `handler`, with the metric and its `update_state` as first arguments."""
    with contextlib.ExitStack() as stack:
        for metric in each_metric(model.metrics):
            if separability.has_axis(metric) or not _is_builtin_mean(metric):
                update = functools.partial(handler, metric, metric.update_state)
                stack.enter_context(
                    overriding.changed(metric, {"update_state": _unconverted(update)})
                )
        yield


def _is_builtin_mean(metric: keras.metrics.Metric) -> bool:
    """Returns whether `means.update_mean` handles a metric, unless it works along the batch."""
    return separability.is_builtin(metric) and isinstance(metric, keras.metrics.Mean)


def _unconverted(function: Callable) -> Callable:
    return graph_adapter.own_code(lambda *args, **kwargs: function(*args, **kwargs))


def _update(
    tracer: StepTracer, is_eager: bool, metric: Any, update: Callable, /, *args: Any, **kwargs: Any
) -> Any:
    """Updates a metric, with the global batch unless per-worker updates can be merged exactly."""
    scale: Any = tracer.replica_weighting
    update = graph_adapter.convert(update)
    if scale is None or (isinstance(scale, ReplicaWeighting) and scale.replicas < 2):
        return update(*args, **kwargs)
    if _is_builtin_mean(metric) and not separability.works_along_batch(metric, (args, kwargs)):
        return update(*args, **kwargs)
    is_analyzed = isinstance(scale, StepProbe) and not scale.only_builds
    if not any(map(_has_rows, tf.nest.flatten((args, kwargs)))):
        if type(metric) is keras.metrics.Sum and len(args) == 1:
            return update(_part_of_total(scale, metric, args[0]), **kwargs)
        if is_analyzed and not separability.has_explicit_aggregation(metric):
            scale.trace.doubts.append(
                f"the metric {metric.name!r} is not updated with tensors of examples. Pass one "
                "value per example, or use keras.metrics.Mean or Sum"
            )
        return update(*args, **kwargs)
    if isinstance(scale, ReplicaWeighting):
        with scale.suspended():
            return _update_from_examples(tracer, scale, is_eager, metric, update, args, kwargs)
    # The loss analysis leaves out what a metric computes from examples.
    if is_analyzed:
        with scale.suspended():
            is_separable = _is_separable(tracer, is_eager, metric, update, args, kwargs)
            if why_not := _why_not_gathered(is_separable, scale.trace.graph, (args, kwargs)):
                scale.trace.doubts.append(_doubt(metric, why_not))
    return None


def _part_of_total(scale: Any, metric: keras.metrics.Metric, value: Any) -> Any:
    """Returns a replica's part of a number that one process computes from the whole batch."""
    number = scale.logged(tf.cast(value, metric.dtype))
    with scale.suspended():
        return scale.parts(number) if isinstance(scale, ReplicaWeighting) else number


def _doubt(metric: keras.metrics.Metric, why_not: str) -> str:
    return f"the metric {metric.name!r} needs the whole batch, but {why_not}"


def _update_from_examples(
    tracer: StepTracer,
    scale: ReplicaWeighting,
    is_eager: bool,
    metric: Any,
    update: Callable,
    args: tuple,
    kwargs: dict,
) -> Any:
    is_separable = _is_separable(tracer, is_eager, metric, update, args, kwargs)
    if is_separable:
        _mark(tracer, metric, covers_whole_batches=False)
        with _ignoring_padding(scale, metric):
            return update(*args, **kwargs)
    of_options = _why_job_cannot_gather(tracer, scale)
    why_not = of_options or _why_not_gathered(is_separable, scale.graph, (args, kwargs))
    _mark(tracer, metric, covers_whole_batches=not why_not)
    if of_options:
        # The weights are exact, and the validation is not affected.
        tracer.say(doubts.inexact(f"{_doubt(metric, why_not)}. Use its validation value"))
    elif why_not and not scale.planned.doubt:
        tracer.report_doubt(_doubt(metric, why_not))
    if why_not:
        # Means are still weighted by the worker's share, but are not taken for terms of a loss.
        shares_only = ReplicaWeighting(scale.replicas, scale.in_update)
        shares_only.shares = scale.shares
        scale.uses += 1
        with tracer.scaling(shares_only):
            return update(*args, **kwargs)
    args, kwargs = _gathered((args, kwargs))
    # The devices of a worker share the metric's Python state, so only the first one updates it.
    replica = tf.get_static_value(tf.distribute.get_replica_context().replica_id_in_sync_group)
    if replica % len(tracer.strategy.extended.worker_devices):
        return None
    with _as_one_replica(tracer):
        return update(*args, **kwargs)


def _is_separable(
    tracer: StepTracer, is_eager: bool, metric: Any, update: Callable, args: tuple, kwargs: dict
) -> bool | None:
    if separability.is_builtin(metric):
        return not separability.works_along_batch(metric, (args, kwargs))
    if is_eager:
        # Tracing could leave symbolic tensors in the metric's Python state.
        return separability.has_explicit_aggregation(metric)
    with tracer.at(None), _as_one_replica(tracer):
        return separability.is_separable(metric, update, args, kwargs)


@contextlib.contextmanager
def _ignoring_padding(scale: ReplicaWeighting, metric: Any) -> Iterator[None]:
    """Reverts an update on a replica that has no examples in this batch, only a padding example.

    A worker normally skips such a step. It cannot if the step has all-reduces besides that of the
    gradients, or if another one of its devices has examples.
    """
    before = [(v, tf.convert_to_tensor(v.value)) for v in metric.variables] if scale.shares else []
    yield
    for variable, value in before:
        variable.assign(tf.where(scale.share > 0, variable.value, value))


def _as_one_replica(tracer: StepTracer) -> contextlib.AbstractContextManager:
    """Returns a context in which Keras does not divide a metric's `Loss` by the replica count."""
    return tracer.scaling(ReplicaWeighting(1, tracer.replicas_in_update))


def _mark(tracer: StepTracer, metric: Any, covers_whole_batches: bool) -> None:
    """Records whether a metric sees global batches, for its reduction after the epoch."""
    if not tracer.stays_local():
        for variable in metric.variables:
            variable.value.covers_whole_batches = covers_whole_batches


def _has_rows(value: Any) -> bool:
    return tf.is_tensor(value) and value.shape.rank != 0


def _gathered(values: Any) -> Any:
    """Returns a nest with the examples of all replicas, and with their Keras masks."""
    flat = tf.nest.flatten(values)
    rows = {place: value for place, value in enumerate(flat) if _has_rows(value)}
    for place, value in gather_batch(rows).items():
        flat[place] = value
    return tf.nest.pack_sequence_as(values, flat)


def _why_job_cannot_gather(tracer: StepTracer, scale: ReplicaWeighting) -> str:
    is_across_workers = tracer.piece is not None or tracer.leaves_worker()
    if is_across_workers and not tracer.capabilities.gathers_for_metrics:
        return tracer.capabilities.gathers_for_metrics.why_not
    return "each worker pads its own batches" if scale.planned.has_own_shapes else ""


def _why_not_gathered(is_separable: bool | None, step: tf.Graph | None, arguments: Any) -> str:
    """Returns why a metric that needs the whole batch cannot get it; `step` is the step's graph."""
    if is_separable:
        return ""
    if is_separable is None:
        return "it cannot be traced with an unknown batch size. Use tf.shape instead of .shape"
    if step is not tf.compat.v1.get_default_graph() or graph_adapter.is_compiled():
        return "examples cannot be gathered in a condition, a loop or an XLA-compiled function"
    tensors = list(filter(tf.is_tensor, tf.nest.flatten(arguments)))
    for tensor in filter(_has_rows, tensors):
        # A length that varies between batches is static in some traces only, so it must not matter.
        if math.isinf(example_bytes(tensor)):
            return "its arguments are not numeric tensors of a known shape"
        if example_bytes(tensor) > MAX_EXAMPLE_BYTES:
            return "its examples are larger than 1 MiB"
    if not all(map(_has_rows, tensors)) or len({tensor.shape[0] for tensor in tensors}) > 1:
        return "not all of its arguments have one entry per example"
    return ""
