"""Keeps the gradients of embedding tables sparse for the all-reduce."""

from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf


def which_are_rows(gradients: Iterable[Any]) -> list[bool]:
    """Returns for each gradient other than `None` whether it is sparse (`tf.IndexedSlices`)."""
    return [isinstance(g, tf.IndexedSlices) for g in gradients if g is not None]


def in_rows(values: Sequence[Any], were_rows: Sequence[bool]) -> list[Any]:
    """Converts gradients that were originally sparse back to `tf.IndexedSlices` of non-zero rows.

    Keras makes them dense when it clips by norm or accumulates. Other gradients, and any values
    after the gradients, are returned unchanged.
    """
    if tf.executing_eagerly() or len(values) < len(were_rows):
        return list(values)
    found = [
        _used_rows(value) if was_rows and _is_whole(value) else value
        for value, was_rows in zip(values, were_rows, strict=False)
    ]
    return [*found, *values[len(found) :]]


def _is_whole(value: Any) -> bool:
    return isinstance(value, tf.Tensor) and value.shape.is_fully_defined() and value.shape.rank > 1


def _used_rows(table: tf.Tensor) -> tf.IndexedSlices:
    used = tf.reduce_any(tf.not_equal(table, 0), axis=range(1, table.shape.rank))
    numbers = tf.where(used)[:, 0]
    shape = tf.constant(table.shape.as_list(), tf.int64)
    return tf.IndexedSlices(tf.gather(table, numbers), numbers, shape)
