"""Applies functions to the elements of a dataset as whole nests."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import subgraphs
from tf_syncdist.tf_internals.datasets import nodes

# AutoGraph would take a fifth of a second for our functions, and find nothing to convert.
no_autograph = tf.autograph.experimental.do_not_convert


class Either(NamedTuple):
    """An element of one of two structures, in a dataset whose elements must all have one.

    Attributes:
        header: Three int64 values: 1 for the first structure or 0 for the second, the size of the
            value in bytes, and a fingerprint of the value.
        value: The element, wrapped in a variant tensor.
    """

    header: tf.Tensor
    value: tf.Tensor


def on_elements(function: Callable[[Any], Any], spec: Any) -> Callable[..., Any]:
    """Adapts a function of one element to tf.data, which passes a tuple as separate arguments."""
    return no_autograph(lambda *parts: function(parts if type(spec) is tuple else parts[0]))


def map_elements(
    dataset: tf.data.Dataset, function: Callable[[Any], Any], parallel_calls: int | None = None
) -> tf.data.Dataset:
    """Maps a function of one element over a dataset, and preserves the order."""
    deterministic = None if parallel_calls is None else True
    return dataset.map(on_elements(function, dataset.element_spec), parallel_calls, deterministic)


def map_inline(dataset: tf.data.Dataset, function: Callable[[Any], Any]) -> tf.data.Dataset:
    """Maps a function that is so small that TensorFlow's thread pool would slow it down."""
    return nodes.copy(map_elements(dataset, function), [dataset], use_inter_op_parallelism=False)


def fits_window(spec: Any) -> bool:
    """Returns whether `window` preserves elements with a spec; it drops `None`, for example."""
    kinds = (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)
    return all(isinstance(leaf, kinds) for leaf in tf.nest.flatten(spec))


def tensors_of(element: Any) -> list[tf.Tensor]:
    """Returns the tensors of an element that can be passed to Python."""
    leaves = tf.nest.flatten(element, expand_composites=True)
    return [t for t in leaves if tf.is_tensor(t) and t.dtype not in (tf.variant, tf.resource)]


def after(element: Any, dependency: tf.Tensor) -> Any:
    """Returns an element unchanged, but only once `dependency` has been computed."""
    leaves = tf.nest.flatten(element, expand_composites=True)
    with tf.control_dependencies([dependency]):
        same = [tf.identity(t) if tf.is_tensor(t) else t for t in leaves]
    return tf.nest.pack_sequence_as(element, same, expand_composites=True)


def reporting(element: Any, condition: tf.Tensor, report: Callable[[], None]) -> Any:
    """Returns an element unchanged, and calls a Python function if a rare condition holds."""

    def call() -> np.int64:
        report()
        return np.int64(0)

    zero = tf.constant(0, tf.int64)
    return after(element, subgraphs.cheap_cond(condition, lambda: python_int(call), lambda: zero))


def python_int(function: Callable[..., Any], *inputs: tf.Tensor) -> tf.Tensor:
    """Emits a call of a Python function that returns a `numpy.int64`."""
    return tf.ensure_shape(tf.numpy_function(function, inputs, tf.int64), ())
