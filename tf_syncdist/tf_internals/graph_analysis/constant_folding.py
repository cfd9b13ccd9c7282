"""Evaluates the integer arithmetic by which TensorFlow and Keras compute axes and shapes."""

import operator
from collections.abc import Callable

import numpy as np
import tensorflow as tf

# `tf.get_static_value` does not look through these operations.
_ARITHMETIC: dict[str, Callable[..., np.ndarray]] = {
    "AddV2": operator.add,
    "FloorDiv": operator.floordiv,
    "FloorMod": operator.mod,
    "Identity": np.asarray,
    "Mul": operator.mul,
    "Neg": operator.neg,
    "Range": np.arange,
    "Sub": operator.sub,
}


def folded(tensor: tf.Tensor) -> np.ndarray | None:
    """Returns the value of a tensor if it is the same in every execution; otherwise `None`."""
    value = tf.get_static_value(tensor)
    if value is not None:
        return np.asarray(value)
    if not tensor.dtype.is_integer:
        return None
    if _is_empty_product(tensor):
        return np.asarray(1)
    if tensor.op.type in _ARITHMETIC:
        inputs = [folded(given) for given in tensor.op.inputs]
        is_known = all(given is not None for given in inputs)
        return np.asarray(_ARITHMETIC[tensor.op.type](*inputs)) if is_known else None
    entries = known_entries(tensor)
    return None if entries is None or None in entries else np.array(entries, np.int64)


def known_entries(vector: tf.Tensor) -> list[int | None] | None:
    """Returns the entries of an integer vector, with `None` for each one that is not known."""
    if vector.shape.rank != 1 or vector.shape[0] is None:
        return None
    op, value = vector.op, tf.get_static_value(vector)
    if value is not None:
        return [int(entry) for entry in value]
    if op.type == "Pack":
        return [None if (entry := folded(given)) is None else int(entry) for given in op.inputs]
    if op.type == "ConcatV2":
        return [entry for part in op.inputs[:-1] for entry in _entries_of_part(part)]
    return [None] * vector.shape[0]


def _is_empty_product(tensor: tf.Tensor) -> bool:
    """Recognizes the size that `tf.tensordot` computes for an empty list of axes."""
    is_product = tensor.op.type == "Prod" and tensor.shape.rank == 0
    return is_product and tensor.op.inputs[0].shape.num_elements() == 0


def _entries_of_part(part: tf.Tensor) -> list[int | None]:
    value = folded(part)
    return (known_entries(part) or []) if value is None else value.tolist()
