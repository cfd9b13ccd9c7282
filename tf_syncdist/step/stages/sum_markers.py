"""Marks the all-reduces of a step while it is traced for one piece of a batch."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import tensorflow as tf


class Summand(NamedTuple):
    """A tensor in the traced graph that is summed over all pieces of a batch.

    Args:
        names: Name of the per-piece tensor; for `IndexedSlices`, the names of values and indices.
        total: Name by which later operations refer to the sum.
        spec: Shape and dtype of the sum.
        is_mean: Whether each piece is weighted by its fraction of the batch's examples.
        table_rows: If not 0, the tensor is one half of a sum that stays sparse, for a table with
            this many rows. The halves are adjacent summands: the indices, then the rows.
    """

    names: tuple[str, ...]
    total: str
    spec: tf.TensorSpec
    is_mean: bool = False
    table_rows: int = 0

    @property
    def is_indices(self) -> bool:
        return bool(self.table_rows) and self.spec.dtype.is_integer

    @property
    def is_sized(self) -> bool:
        """Whether the sum's shape is known without running the step on any examples."""
        return bool(self.table_rows) or self.spec.shape.is_fully_defined()


def add_up(
    values: Sequence[Any], shapes: Sequence[tf.TensorShape], keeps_sparse: bool = False
) -> tuple[list[Summand], list]:
    """Marks traced values for summing over the global batch, with placeholders for their totals.

    Returns the `Summand` records and the placeholders.
    """
    summands: list[Summand] = []
    totals = []
    for value, shape in zip(values, shapes, strict=True):
        is_rows = isinstance(value, tf.IndexedSlices) and shape.is_fully_defined()
        if is_rows and keeps_sparse and shape.rank > 1:
            halves, total = _sparse_sum(value, shape)
            summands += halves
            totals.append(total)
            continue
        given = (value.values, value.indices) if is_rows else (tf.convert_to_tensor(value),)
        totals.append(tf.compat.v1.placeholder(value.dtype, shape))
        spec = tf.TensorSpec(shape, value.dtype)
        summands.append(Summand(tuple(t.name for t in given), totals[-1].name, spec))
    return summands, totals


def _sparse_sum(
    value: tf.IndexedSlices, shape: tf.TensorShape
) -> tuple[list[Summand], tf.IndexedSlices]:
    indices = tf.compat.v1.placeholder(tf.int64, [None])
    rows = tf.compat.v1.placeholder(value.dtype, [None, *shape[1:]])
    halves = [
        Summand(
            (own.name,), total.name, tf.TensorSpec(total.shape, total.dtype), table_rows=shape[0]
        )
        for own, total in ((value.indices, indices), (value.values, rows))
    ]
    return halves, tf.IndexedSlices(rows, indices, tf.constant(shape.as_list(), tf.int64))
