"""Bounds the size of elements, so that a rewrite never makes a buffer larger (rule 5)."""

from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches.elements import Either, tensors_of
from tf_syncdist.tf_internals.datasets import nodes

# A buffer may grow by this much in total, so that small elements such as file names always fit.
_ALLOWED_GROWTH_BYTES = 32 * 2**20
# The memory that an `Either` needs besides its value.
EITHER_BYTES = 512
_MEASURABLE_SPECS = (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)


def limit(prepared_spec: Any, capacity: int | None) -> int:
    """Returns the byte limit for an element that enters a tf.data buffer before preprocessing.

    Args:
        prepared_spec: The spec of the elements that the buffer holds in one process.
        capacity: How many elements the buffer holds; `None` if that is unbounded.
    """
    return min_bytes(prepared_spec) + (_ALLOWED_GROWTH_BYTES // capacity if capacity else 0)


def min_bytes(spec: Any) -> int:
    """Returns a lower bound on the size of elements with a spec."""
    return sum(_static_bytes(leaf) or 0 for leaf in tf.nest.flatten(spec))


def max_bytes(spec: Any) -> int | None:
    """Returns an upper bound on the size of elements with a spec, or `None` if there is none."""
    return total([_static_bytes(leaf) for leaf in tf.nest.flatten(spec)])


def max_bytes_in(dataset: tf.data.Dataset) -> int | None:
    """Returns an upper bound on the size of a dataset's elements, or `None` if there is none."""
    while max_bytes(dataset.element_spec) is None:
        name, sources = nodes.kind(dataset), nodes.inputs(dataset)
        if name == "Zip":
            return total([max_bytes_in(source) for source in sources])
        if name == "TensorSlice":
            return total([_max_slice_bytes(tensor) for tensor in nodes.source_tensors(dataset)])
        if name not in ("Cache", "Filter", "Options", "Repeat", "Shard", "Shuffle", "Skip", "Take"):
            return None
        dataset = sources[0]
    return max_bytes(dataset.element_spec)


def total(sizes: list[int | None]) -> int | None:
    """Returns the sum of size bounds in bytes, or `None` if any of them is unknown."""
    return None if None in sizes else sum(filter(None, sizes))


def is_measurable(spec: Any) -> bool:
    """Returns whether `measure` sees all the data in elements with a spec."""
    leaves = [leaf for leaf in tf.nest.flatten(spec) if not nodes.has_none(leaf)]
    return all(isinstance(leaf, _MEASURABLE_SPECS) for leaf in leaves)


def measure(element: Any) -> tf.Tensor:
    """Emits the size of an element in bytes."""
    if isinstance(element, Either):
        return element.header[1]
    if tf.nest.is_nested(element):
        sizes = list(map(measure, element.values() if hasattr(element, "keys") else element))
    else:
        sizes = list(map(_measure_tensor, tensors_of(element)))
    return tf.add_n(sizes) if sizes else tf.constant(0, tf.int64)


def _measure_tensor(tensor: tf.Tensor) -> tf.Tensor:
    if tensor.dtype == tf.string:
        return tf.reduce_sum(tf.cast(tf.strings.length(tensor), tf.int64))
    return tf.size(tensor, tf.int64) * tensor.dtype.size


def _static_bytes(spec: Any) -> int | None:
    if nodes.has_none(spec):
        return 0
    if not isinstance(spec, tf.TensorSpec) or spec.dtype in (tf.string, tf.variant, tf.resource):
        return None
    count = spec.shape.num_elements()
    return None if count is None else count * spec.dtype.size


def _max_slice_bytes(tensor: tf.Tensor) -> int | None:
    if tensor.dtype != tf.string:
        return _static_bytes(tf.TensorSpec(tensor.shape[1:], tensor.dtype))
    longest = max(int(tf.reduce_max(tf.strings.length(tensor))), 0)
    return longest * tensor.shape[1:].num_elements()
