"""Keeps integers that follow from shapes from passing between the XLA segments of a GPU.

TensorFlow keeps int32 tensors in host memory, so the host would wait for the GPU after each
segment that returns one. Instead, a segment returns a shape as the shape of an empty float tensor,
and later segments repeat the arithmetic on it, which XLA folds into constants.
"""

from collections.abc import Iterable

import tensorflow as tf

from tf_syncdist.tf_internals import subgraphs

SHAPE_OPS = ("Shape", "ShapeN", "Size", "Rank", "VariableShape")


def is_shape(tensor: tf.Tensor) -> bool:
    """Returns whether a tensor holds sizes, so that `encode` accepts it."""
    has_sizes = tensor.op.type in SHAPE_OPS and tensor.dtype == tf.int32
    return has_sizes and tensor.shape.is_fully_defined()


def derived_operations(operations: Iterable[tf.Operation]) -> set[str]:
    """Returns the names of the int32 operations that depend only on constants and shapes.

    `operations` must be sorted topologically.
    """
    names: set[str] = set()
    for op in operations:
        is_pure = not (op.op_def.is_stateful or op.control_inputs or list(subgraphs.called_by(op)))
        is_arithmetic = op.type not in SHAPE_OPS and {t.dtype for t in op.outputs} == {tf.int32}
        is_derived = all(
            t.op.type == "Const" or t.op.name in names or is_shape(t) for t in op.inputs
        )
        if is_pure and is_arithmetic and is_derived:
            names.add(op.name)
    return names


def encode(sizes: tf.Tensor) -> tf.Tensor:
    """Returns a tensor without elements whose shape holds `sizes`."""
    return tf.fill(tf.concat([[0], tf.reshape(sizes, [-1])], 0), 0.0)


def decode(carrier: tf.Tensor, like: tf.Tensor) -> tf.Tensor:
    """Returns the value of `like` from the result of `encode`."""
    return tf.reshape(tf.shape(carrier)[1:], like.shape.as_list())
