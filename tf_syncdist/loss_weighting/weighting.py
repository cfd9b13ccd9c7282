"""Arithmetic that prepares a replica's values for an all-reduce."""

from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter


def times(values: Any, factor: Any) -> Any:
    """Multiplies a nest of tensors or `IndexedSlices` by a scalar of any dtype."""

    def multiply(value: Any) -> Any:
        value = value if isinstance(value, tf.IndexedSlices) else tf.convert_to_tensor(value)
        return tf.math.scalar_mul(tf.cast(factor, value.dtype), value)

    return tf.nest.map_structure(multiply, values)


def with_gradient_times(values: Any, factor: tf.Tensor) -> Any:
    """Returns the same values, but multiplies the gradients that flow through them."""

    @graph_adapter.custom_gradient
    def identity(value: tf.Tensor) -> tuple:
        return tf.identity(value), lambda upstream: times(upstream, factor)

    return tf.nest.map_structure(
        lambda v: identity(v) if isinstance(v, tf.Tensor) and v.dtype.is_floating else v, values
    )


def as_real(value: tf.Tensor) -> tf.Tensor:
    """Gives a complex tensor a last axis with its two parts, which an all-reduce can sum."""
    if not value.dtype.is_complex:
        return value
    return tf.stack([tf.math.real(value), tf.math.imag(value)], -1)


def as_complex(parts: tf.Tensor) -> tf.Tensor:
    """Inverts `as_real`."""
    return tf.complex(parts[..., 0], parts[..., 1])
