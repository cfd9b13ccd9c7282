"""Gradients of tables, such as word embeddings, of which few rows are not zero."""

from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf


def which_are_rows(gradients: Iterable[Any]) -> list[bool]:
    """Returns for each gradient that there is whether it is some rows of a table."""
    return [isinstance(g, tf.IndexedSlices) for g in gradients if g is not None]


def in_rows(values: Sequence[Any], were_rows: Sequence[bool]) -> list[Any]:
    """Returns values, as rows that are not zero where gradients were rows before.

    Keras makes whole tables of them when it clips by norm or accumulates. The others stay, and what
    follows the gradients does.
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
