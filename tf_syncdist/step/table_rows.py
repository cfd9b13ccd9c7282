"""Keeps the gradients of embedding tables sparse through the all-reduce.

A sparse value passes between the graph and Python as two parts: its indices, then its rows.
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.propagation.slices import TensorSpec


def specs_of(values: Iterable[Any]) -> list[TensorSpec]:
    return [
        TensorSpec(v.dtype.name, tuple(v.shape), isinstance(v, tf.IndexedSlices)) for v in values
    ]


def to_parts(values: Iterable[Any]) -> list[tf.Tensor]:
    parts = []
    for value in values:
        parts += [value.indices, value.values] if isinstance(value, tf.IndexedSlices) else [value]
    return parts


def part_specs(specs: Iterable[TensorSpec]) -> list[tf.TensorSpec]:
    """Returns flat specs for all-reduce results: one if dense, indices and values if sparse."""
    parts = []
    for dtype, shape, is_sparse in specs:
        if is_sparse:
            parts += [tf.TensorSpec([None], tf.int64), tf.TensorSpec([None, *shape[1:]], dtype)]
        else:
            parts.append(tf.TensorSpec(shape, dtype))
    return parts


def part_numbers(specs: Iterable[TensorSpec]) -> list[range]:
    """Returns the positions of each value's parts in the flat list."""
    starts = itertools.accumulate((2 if spec.by_rows else 1 for spec in specs), initial=0)
    return list(itertools.starmap(range, itertools.pairwise(starts)))


def from_parts(specs: Iterable[TensorSpec], parts: Iterable[tf.Tensor]) -> list[Any]:
    """Rebuilds dense tensors and `IndexedSlices` from a flat list; inverts `to_parts`."""
    remaining, values = iter(parts), []
    for spec in specs:
        value = next(remaining)
        if spec.by_rows:
            value = tf.IndexedSlices(next(remaining), value, tf.constant(spec.shape, tf.int64))
        values.append(value)
    return values


def zeros(shape: Sequence[int], dtype: tf.DType, is_sparse: bool) -> Any:
    """Returns a zero gradient; a sparse one has no rows."""
    if not is_sparse:
        return tf.zeros(shape, dtype)
    no_rows = tf.zeros([0, *shape[1:]], dtype)
    return tf.IndexedSlices(no_rows, tf.zeros([0], tf.int64), tf.constant(list(shape), tf.int64))


def placeholder(shape: Sequence[int], dtype: tf.DType, is_sparse: bool) -> Any:
    """Like `zeros`, but faster to trace, for a gradient that no operation will use."""
    return zeros(shape, dtype, is_sparse) if is_sparse else tf.constant(0, dtype, shape)


def values_of(gradient: Any) -> tf.Tensor:
    """Returns the rows of a sparse gradient, or all of a dense one."""
    return gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient


def with_values(gradient: Any, values: tf.Tensor) -> Any:
    """Returns a gradient with new `values`; a sparse gradient keeps its indices."""
    if not isinstance(gradient, tf.IndexedSlices):
        return values
    return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)


def with_shape_of(gradient: Any, variable: Any) -> Any:
    """Returns a gradient with its variable's static shape, which a trace may have lost.

    An all-reduce can be bucketed and deferred only if all its shapes are known in the trace.
    """
    shape = tf.TensorShape(variable.shape)
    is_lost = tf.is_symbolic_tensor(gradient) and not gradient.shape.is_fully_defined()
    return tf.ensure_shape(gradient, shape) if is_lost and shape.is_fully_defined() else gradient


def to_dense(gradient: Any, shape: Sequence[int]) -> Any:
    """Like `tf.convert_to_tensor`, but keeps the static shape, and does not warn about the size."""
    if not isinstance(gradient, tf.IndexedSlices):
        return gradient
    return tf.scatter_nd(gradient.indices[:, None], gradient.values, list(shape))


def to_sparse(gradient: Any) -> Any:
    """Returns the non-zero rows of a table's dense gradient; any other gradient as it is."""
    return _used_rows(gradient) if _is_whole(gradient) else gradient


def without_zero_rows(gradient: Any) -> Any:
    """Returns a sparse gradient without the rows that are all zero; a dense one as it is."""
    if not isinstance(gradient, tf.IndexedSlices):
        return gradient
    used = _used_row_numbers(gradient.values)
    values, indices = (tf.gather(part, used) for part in (gradient.values, gradient.indices))
    return tf.IndexedSlices(values, indices, gradient.dense_shape)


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
        to_sparse(value) if was_rows else value
        for value, was_rows in zip(values, were_rows, strict=False)
    ]
    return [*found, *values[len(found) :]]


def _is_whole(value: Any) -> bool:
    return isinstance(value, tf.Tensor) and value.shape.is_fully_defined() and value.shape.rank > 1


def _used_row_numbers(table: tf.Tensor) -> tf.Tensor:
    return tf.where(tf.reduce_any(tf.not_equal(table, 0), axis=range(1, table.shape.rank)))[:, 0]


def _used_rows(table: tf.Tensor) -> tf.IndexedSlices:
    numbers = _used_row_numbers(table)
    shape = tf.constant(table.shape.as_list(), tf.int64)
    return tf.IndexedSlices(tf.gather(table, numbers), numbers, shape)
