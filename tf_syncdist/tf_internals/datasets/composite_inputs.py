"""Symbolic ragged and sparse batches."""

from typing import Any

import tensorflow as tf

_COMPOSITE = (tf.RaggedTensor, tf.RaggedTensorSpec, tf.SparseTensor, tf.SparseTensorSpec)


def has_composites(batch: Any) -> bool:
    """Returns whether a structure contains ragged or sparse tensors, or their specs."""
    return any(isinstance(value, _COMPOSITE) for value in tf.nest.flatten(batch))


def placeholder_like(value: Any, rows: int | None = None) -> Any:
    """Returns a placeholder of the same type as a tensor or spec, with another batch size."""
    spec = _spec_of(value, rows)
    parts = tf.nest.flatten(spec, expand_composites=True)
    return _packed(spec, [tf.compat.v1.placeholder(part.dtype, part.shape) for part in parts])


def with_unknown_rows(value: tf.RaggedTensor | tf.SparseTensor) -> Any:
    """Returns an equal tensor of which a trace knows no more than of `placeholder_like(value)`."""
    spec = _spec_of(value, None)
    tensors = tf.nest.flatten(value, expand_composites=True)
    shapes = [part.shape for part in tf.nest.flatten(spec, expand_composites=True)]
    return _packed(spec, list(map(tf.compat.v1.placeholder_with_default, tensors, shapes)))


def _spec_of(value: Any, rows: int | None) -> tf.TypeSpec:
    spec = value if isinstance(value, tf.TypeSpec) else tf.type_spec_from_value(value)
    shape = [rows, *spec.shape[1:]] if spec.shape.rank else spec.shape
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensorSpec(shape, spec.dtype, spec.ragged_rank, spec.row_splits_dtype)
    return type(spec)(shape, spec.dtype)


def _packed(spec: tf.TypeSpec, components: list[tf.Tensor]) -> Any:
    made = tf.nest.pack_sequence_as(spec, components, expand_composites=True)
    if isinstance(made, tf.SparseTensor):
        made.set_shape(spec.shape)
    return made
