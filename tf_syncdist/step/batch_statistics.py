"""Batch normalization over the global batch, or over each replica's part of it."""

import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import doubts
from tf_syncdist.tf_internals import graph_adapter, layer_adapter
from tf_syncdist.tf_internals.replicas import WorkerReplicaContext, current_tracer

# Batch normalization learns badly from the statistics of fewer examples.
MIN_NORMALIZED_ROWS = 16


class BatchStatistics:
    """Whether a strategy synchronizes all batch normalization, and which layers it has not.

    Args:
        synchronizes_all: Whether layers without `synchronized=True` are synchronized too.
        warns: Whether to warn if a replica of a custom loop has few examples.
    """

    def __init__(self, synchronizes_all: bool = False, warns: bool = False) -> None:
        self.synchronizes_all, self.warns = synchronizes_all, warns
        self._known: weakref.WeakSet[keras.Layer] = weakref.WeakSet()

    def record_local(self, layer: keras.Layer) -> None:
        """Records that a training step normalizes with the statistics of one replica."""
        self._known.add(layer)

    def is_local(self, layer: keras.Layer) -> bool:
        return layer in self._known and not self.synchronizes_all


def has_local_layers(model: keras.Model) -> bool:
    """Returns whether a model, which may not be built yet, has per-replica batch statistics."""
    return any(
        isinstance(layer, keras.layers.BatchNormalization)
        and layer.trainable
        and not layer.synchronized
        for layer in layer_adapter.all_layers(model)
    )


def about_synchronizing(why: str) -> str:
    return (
        f"BatchNormalization is synchronized across replicas, because {why}. That keeps the "
        "accuracy, but slows the steps. To avoid it, pass `synchronize_batch_norm=False`"
    )


def doubt(why: str, why_not_synchronized: str = "") -> str:
    however = f"; however, {why_not_synchronized}" if why_not_synchronized else ""
    return (
        f"BatchNormalization uses each replica's own statistics, and {why}. Pass "
        f"`synchronize_batch_norm=True` to the strategy{however}"
    )


@graph_adapter.own_code
def moments(original: Callable, layer: Any, /, inputs: tf.Tensor, mask: Any) -> tuple:
    """Replaces the method by which `BatchNormalization` computes a batch's mean and variance."""
    tracer, context = current_tracer(), tf.distribute.get_replica_context()
    if not isinstance(context, WorkerReplicaContext) or not _divides_batch(tracer):
        return original(layer, inputs, mask)
    if layer.synchronized and mask is None:
        return original(layer, inputs, mask)
    # Keras ignores `synchronized` if there is a mask.
    may_synchronize = layer.synchronized and tracer.capabilities.all_reduces_in_loss
    if tracer.batch_statistics.synchronizes_all or may_synchronize:
        return _global_moments(inputs, layer.axis % inputs.shape.rank, mask, context)
    tracer.batch_statistics.record_local(layer)
    is_custom_loop = tracer.replica_weighting is None and tracer.batch_statistics.warns
    if is_custom_loop and 0 < (count := inputs.shape[0] or 0) < MIN_NORMALIZED_ROWS:
        tracer.batch_statistics.warns = False
        tracer.say(doubts.inexact(doubt(f"a replica has only {count} example(s) of a batch")))
    mean, variance = original(layer, inputs, mask)
    if tracer.replica_weighting is not None or inputs.shape[0]:
        return mean, variance
    # In a custom loop, a replica may have no examples. NaN would spoil the moving averages.
    has_examples = tf.shape(inputs)[0] > 0
    return (
        tf.where(has_examples, mean, tf.cast(layer.moving_mean, mean.dtype)),
        tf.where(has_examples, variance, tf.cast(layer.moving_variance, variance.dtype)),
    )


def _divides_batch(tracer: Any) -> bool:
    """Returns whether the step that is being traced or executed has only a part of its batch."""
    if tracer.context.is_probe or layer_adapter.in_symbolic_scope():
        return False
    if tracer.is_undivided or not tracer.capabilities.shares_batch:
        return False
    if tracer.leaves_worker():
        return tracer.replicas_in_update > 1
    return len(tracer.strategy.extended.worker_devices) > 1


def _global_moments(
    inputs: tf.Tensor, feature_axis: int, mask: Any, context: WorkerReplicaContext
) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the mean and the variance of the global batch, with a single all-reduce."""
    axes = [axis for axis in range(inputs.shape.rank) if axis != feature_axis]
    if mask is None:
        count = tf.reduce_prod(tf.gather(tf.shape(inputs, tf.int64), axes))
        # Keras adds an epsilon to the count only if there is a mask.
        is_counted, epsilon = None, 0.0
    else:
        is_counted = tf.broadcast_to(tf.cast(mask, tf.bool)[..., None], tf.shape(inputs))
        count = tf.math.count_nonzero(is_counted, axes)
        epsilon = keras.config.epsilon()

    def counted(values: tf.Tensor) -> tf.Tensor:
        return values if is_counted is None else tf.where(is_counted, values, 0)

    # A sum of squares in float32 would lose the variance of values that are far from zero. So the
    # replica sums deviations from its own mean, and converts only the sums, to float64.
    own_count = tf.cast(tf.maximum(count, 1), inputs.dtype)
    center = tf.stop_gradient(tf.reduce_sum(counted(inputs), axes) / own_count)
    shape = [-1 if axis == feature_axis else 1 for axis in range(inputs.shape.rank)]
    deviations = counted(inputs - tf.reshape(center, shape))
    count, center, first, second = (
        tf.cast(value, tf.float64)
        for value in (
            count,
            center,
            tf.reduce_sum(deviations, axes),
            tf.reduce_sum(tf.square(deviations), axes),
        )
    )
    own = [
        count + tf.zeros_like(center),
        first + count * center,
        second + 2 * center * first + count * center**2,
    ]
    count, total, squares = tf.unstack(context.all_reduce("SUM", tf.stack(own)), 3)
    mean = tf.math.divide_no_nan(total, count + epsilon)
    spread = tf.maximum(squares - 2 * mean * total + count * mean**2, 0)
    variance = tf.math.divide_no_nan(spread, count + epsilon)
    return tf.cast(mean, inputs.dtype), tf.cast(variance, inputs.dtype)
