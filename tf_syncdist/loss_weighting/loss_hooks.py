"""The functions that replace those of Keras and TensorFlow; see `keras_hooks/patches.py`."""

import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches.rows import static_size
from tf_syncdist.loss_weighting import doubts, probe
from tf_syncdist.loss_weighting.replica_count import counting
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting, current_scale
from tf_syncdist.loss_weighting.whole_batch import gather_with_masks
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, overriding
from tf_syncdist.tf_internals.datasets import composite_inputs
from tf_syncdist.tf_internals.known_code import stock_steps
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.tf_internals.replicas import current_tracer

# The `tf.function`s whose traces have captured the share of one step.
_step_specific: weakref.WeakSet = weakref.WeakSet()


def call_compiled_losses(original: Callable, loss: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps the losses of `compile`, and passes them the global batch if they need it."""
    scale = current_scale()
    if scale is None:
        return original(loss, *args, **kwargs)
    if scale.gathers:
        args, kwargs = _global_arguments(scale, args, kwargs)
    # Keras weights the log of each loss by the static batch size, which the plan may have hidden.
    weight = scale.part_of_static_size() if isinstance(scale, ReplicaWeighting) else None
    with overriding.changed(scale, {"default_weight": weight}):
        return original(loss, *args, **kwargs)


def _global_arguments(scale: Any, args: tuple, kwargs: dict) -> tuple[tuple, dict]:
    flat = tf.nest.flatten((args, kwargs))
    indices = [index for index, value in enumerate(flat) if value is not None]
    rows = [flat[index] for index in indices]
    if any(probe.example_bytes(tensor) > probe.MAX_EXAMPLE_BYTES for tensor in rows):
        if not isinstance(scale, ReplicaWeighting):
            raise probe.TooLargeToGather
        if not scale.planned.is_analyzed:
            return args, kwargs
    for index, gathered in zip(indices, gather_with_masks(rows, is_explicit=False), strict=True):
        flat[index] = gathered
    return tf.nest.pack_sequence_as((args, kwargs), flat)


@graph_adapter.own_code
def add_loss(original: Callable, layer: keras.Layer, /, loss: Any) -> None:
    """Replaces `Layer.add_loss`, to record which layers add a loss during a step."""
    if current_scale() is not None:
        layer_adapter.with_losses.add(layer)
    original(layer, loss)


def leave_unscaled(original: Callable, value: Any) -> Any:
    """Skips Keras' division of a loss by the replica count, except in a custom loop's step."""
    return original(value) if _is_scaled_by_keras() else value


def _is_scaled_by_keras() -> bool:
    is_outside_step = current_tracer() is not None and tf.distribute.in_cross_replica_context()
    return current_scale() is None and not is_outside_step


def logged_loss(original: Callable, value: Any) -> Any:
    """Keeps Keras from multiplying a logged loss by the replica count if it has not divided it."""
    if _is_scaled_by_keras():
        return original(value)
    # Keras logs the mean of a loss that is not reduced. Only a scalar is corrected.
    return tf.reduce_mean(value) if isinstance(value, tf.Tensor) and value.shape.rank else value


@graph_adapter.own_code
def gradient(
    original: Callable,
    tape: tf.GradientTape,
    /,
    target: Any,
    sources: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Replaces `GradientTape.gradient`, so that gradients match single-process training."""
    scale = current_scale()
    if scale is None:
        return original(tape, target, sources, *args, **kwargs)
    return scale.gradient(original, tape, target, sources, *args, **kwargs)


def with_plan(tracer: Any, step: Any) -> Callable:
    """Wraps a replica's step to apply the loss corrections that match single-process training."""
    if tracer.replica_weighting is None:
        return step
    function = step.python_function if graph_adapter.is_tf_function(step) else step

    @graph_adapter.own_code
    def call(*args: Any, **kwargs: Any) -> Any:
        scale = tracer.replica_weighting.for_replica()
        if scale.unknown_size:
            args = with_unknown_batch_size(args)
        batch = [v for v in tf.nest.flatten(args) if isinstance(v, tf.Tensor) and v.shape.rank]
        scale.examples = batch[0] if batch else None
        if scale.planned.hides_batch_size and not tf.executing_eagerly():
            # With a static size, Keras would compute in Python what the probe has operations for.
            args = with_unknown_batch_size(args)
        if scale.planned.depends_on_size and not scale.planned.doubt and static_size(args) is None:
            tracer.report_doubt(doubts.UNKNOWN_SIZE)
        with contextlib.ExitStack() as stack:
            if scale.replicas != scale.in_update:
                stack.enter_context(counting(lambda: scale.replicas, scale.in_update))
            stack.enter_context(tracer.scaling(scale))
            if tracer.context.is_undivided:
                # `tf.random.Generator` derives its stream from the replica's ID.
                stack.enter_context(tracer.context.changed(piece=tf.constant(0)))
            if scale.replicas > 1:
                call_function = functools.partial(_call_function, scale)
                stack.enter_context(
                    replaced_here(graph_adapter.FUNCTION, "__call__", call_function)
                )
            if scale.unknown_size and scale.unknown_size.is_for_all_sizes:
                stack.enter_context(stock_steps.requiring_static_dimensions())
            stack.enter_context(scale.applying_plan())
            return tf.nest.map_structure(scale.returned, function(*args, **kwargs))

    return call if function is step else graph_adapter.with_python_function(step, call)


def with_unknown_batch_size(batch: Any) -> Any:
    """Returns equal tensors whose first dimension is unknown to the trace."""
    return tf.nest.map_structure(_with_unknown_rows, batch)


def _with_unknown_rows(value: Any) -> Any:
    if isinstance(value, tf.RaggedTensor | tf.SparseTensor):
        return composite_inputs.with_unknown_rows(value)
    if not isinstance(value, tf.Tensor) or not value.shape.rank or value.shape[0] is None:
        return value
    return tf.compat.v1.placeholder_with_default(value, [None, *value.shape[1:]])


def _call_function(
    scale: ReplicaWeighting, original: Callable, function: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Calls a `tf.function`, retracing it if it has captured another step's batch fraction."""
    if function in _step_specific:
        function = graph_adapter.with_python_function(function, function.python_function)
    uses = scale.uses
    result = original(function, *args, **kwargs)
    if scale.uses > uses:
        _step_specific.add(function)
    return result
