"""Makes up the examples for the experiment, so that all workers test the same ones."""

from typing import Any

import numpy as np
import tensorflow as tf

# Stands for an unknown length or image size.
SOME_LENGTH = 32


def batches(like: Any, size: int, magnification: float) -> tuple[Any, Any]:
    """Returns a batch of `size` examples, and a copy with another first example.

    All values are below 2, so that they are valid ids and labels.

    Args:
        like: Tensors or specs with the structure of a batch.
        size: The number of examples.
        magnification: Multiplies the floats of the changed example.
    """

    def made_up(leaf: Any, is_changed: bool) -> Any:
        if not hasattr(leaf, "shape"):
            return leaf
        spec = leaf if isinstance(leaf, tf.TypeSpec) else tf.type_spec_from_value(leaf)
        if spec.shape.rank == 0:
            return _values([1, 1], spec.dtype, False, 1.0)[0, 0]
        shape = [size, *(length or SOME_LENGTH for length in spec.shape[1:])]
        dense = _values(shape, spec.dtype, is_changed, magnification)
        if isinstance(spec, tf.RaggedTensorSpec):
            return tf.RaggedTensor.from_tensor(
                dense, ragged_rank=spec.ragged_rank, row_splits_dtype=spec.row_splits_dtype
            )
        return tf.sparse.from_dense(dense) if isinstance(spec, tf.SparseTensorSpec) else dense

    return (
        tf.nest.map_structure(lambda leaf: made_up(leaf, False), like),
        tf.nest.map_structure(lambda leaf: made_up(leaf, True), like),
    )


def _values(shape: list[int], dtype: tf.DType, is_changed: bool, magnification: float) -> tf.Tensor:
    if dtype.is_floating or dtype.is_complex:
        values = np.random.default_rng(0).uniform(0.05, 1.95, shape)
        if is_changed:
            values[0] = (2 - values[0]) * magnification
        return tf.cast(values, dtype)
    # Ones that are followed by zeros, as in a padded sequence.
    flags = np.ones(shape, bool).reshape(shape[0], -1)
    flags[1::2, flags.shape[1] * 3 // 4 :] = False
    if is_changed:
        flags[0, flags.shape[1] // 2 :] = False
    flags = flags.reshape(shape)
    return tf.constant(np.where(flags, "a", "0")) if dtype == tf.string else tf.cast(flags, dtype)
