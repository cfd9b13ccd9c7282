"""Clips aggregated gradients as Keras' optimizers do, with bit-identical results on all workers."""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf


def clips(optimizer: Any) -> bool:
    """Returns whether a Keras optimizer has gradient clipping enabled."""
    limits = (optimizer.clipnorm, optimizer.global_clipnorm, optimizer.clipvalue)
    return any(limit and limit > 0 for limit in limits)


def clipped(optimizer: Any, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """Returns the gradients clipped by an optimizer's settings; requires `clips(optimizer)`."""
    if optimizer.clipnorm:
        return [one for g in gradients for one in _within(optimizer.clipnorm, [g])]
    if optimizer.global_clipnorm:
        return _within(optimizer.global_clipnorm, gradients)
    return [tf.clip_by_value(g, -optimizer.clipvalue, optimizer.clipvalue) for g in gradients]


def _within(limit: float, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    norm = tf.cast(tf.sqrt(tf.add_n([_squares(g) for g in gradients])), tf.float32)
    factor = limit / tf.maximum(norm, limit)
    return [g * tf.cast(factor, g.dtype) for g in gradients]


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
