"""Clips aggregated gradients as Keras' optimizers do, with bit-identical results on all workers."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter


def clips(optimizer: Any) -> bool:
    """Returns whether a Keras optimizer has gradient clipping enabled."""
    limits = (optimizer.clipnorm, optimizer.global_clipnorm, optimizer.clipvalue)
    return any(limit and limit > 0 for limit in limits)


def clipped(optimizer: Any, gradients: Sequence[Any], devices: Sequence[str]) -> list[Any]:
    """Returns the gradients clipped by an optimizer's settings; requires `clips(optimizer)`.

    A gradient is a tensor, or has an identical copy on each of the `devices`, where it then stays.
    """
    if optimizer.clipnorm:
        return [one for g in gradients for one in _within(optimizer.clipnorm, [g], devices)]
    if optimizer.global_clipnorm:
        return _within(optimizer.global_clipnorm, gradients, devices)
    limit = optimizer.clipvalue
    return [
        _map_copies(lambda c: tf.clip_by_value(c, -limit, limit), g, devices) for g in gradients
    ]


def _within(limit: float, gradients: Sequence[Any], devices: Sequence[str]) -> list[Any]:
    # All devices use the first one's norm, so that they cannot round differently.
    squares = [_squares(variable_adapter.select_replica(0, gradient)) for gradient in gradients]
    norm = tf.cast(tf.sqrt(tf.add_n(squares)), tf.float32)
    factor = limit / tf.maximum(norm, limit)
    return [_map_copies(lambda c: c * tf.cast(factor, c.dtype), g, devices) for g in gradients]


def _map_copies(function: Callable, gradient: Any, devices: Sequence[str]) -> Any:
    if not isinstance(gradient, tf.distribute.DistributedValues):
        return function(gradient)
    results = []
    for replica, device in enumerate(devices):
        with tf.device(device):
            results.append(function(variable_adapter.select_replica(replica, gradient)))
    return variable_adapter.per_replica(results)


def _squares(gradient: tf.Tensor) -> tf.Tensor:
    """Returns the sum of squares, reproducible across machines to float32 precision.

    The summation order of a full reduction depends on the number of cores. So each row is summed by
    one core, and the row sums are added in float64, where the effect of the order is later rounded
    away.
    """
    squares = tf.square(tf.cast(gradient, tf.float32) if gradient.dtype.size < 4 else gradient)
    if squares.shape.rank > 1 and 1 not in squares.shape:
        squares = tf.reduce_sum(squares, -1)
    return tf.reduce_sum(tf.cast(squares, tf.float64))
