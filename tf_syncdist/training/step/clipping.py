"""Clips the gradients of a whole batch as Keras' optimizers do, with the same bits everywhere."""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf


def clips(optimizer: Any) -> bool:
    """Returns whether an optimizer of Keras is to clip."""
    limits = (optimizer.clipnorm, optimizer.global_clipnorm, optimizer.clipvalue)
    return any(limit and limit > 0 for limit in limits)


def clipped(optimizer: Any, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """Returns gradients as an optimizer that `clips` is to apply them."""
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
    """Returns the sum of the squares, of which the first 24 bits are the same on all machines.

    In which order all elements are added depends on the number of cores. One row is added by one
    of them, and what the order does to the sum of the rows is rounded away.
    """
    squares = tf.square(tf.cast(gradient, tf.float32) if gradient.dtype.size < 4 else gradient)
    if squares.shape.rank > 1 and 1 not in squares.shape:
        squares = tf.reduce_sum(squares, -1)
    return tf.reduce_sum(tf.cast(squares, tf.float64))
