"""Detects workers that have the same training arrays with their columns in different orders.

Other differences between arrays only get a warning (see `first_batches.py`), because a script may
give each worker its own data. Permuted columns always train a wrong model.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes

_SAMPLED_ROWS = 64
# With fewer distinct examples, different data could look permuted by chance.
_MIN_DISTINCT_ROWS = 8
# Limits the work before each `fit`. Larger examples are images or signals, and not tables.
_MAX_ROW_SIZE = 2**14


def fingerprint(data: Any) -> list[str]:
    """Returns two hashes of a nest of arrays or datasets; only the second covers the column order.

    The list is empty if the data cannot prove a permutation.
    """
    samples = [_sample(array) for array in _arrays_in(data)]
    tables = [sample for sample in samples if sample is not None]
    distinct = max((len({row.tobytes() for row in table}) for table in tables), default=0)
    if len(tables) < len(samples) or distinct < _MIN_DISTINCT_ROWS:
        return []
    columns = [[column.tobytes() for column in table.T] for table in tables]
    return [_hash(map(sorted, columns)), _hash(columns)]


def is_permuted(one: Sequence[str], other: Sequence[str]) -> bool:
    """Returns whether two results of `fingerprint` differ only in the order of the columns."""
    return bool(one and other) and one[0] == other[0] and one[1] != other[1]


def _arrays_in(data: Any) -> list[Any]:
    arrays: list[Any] = []
    for leaf in keras.tree.flatten(data):
        if isinstance(leaf, tf.data.Dataset):
            arrays += [array for node in nodes.walk(leaf) for array in nodes.source_tensors(node)]
        elif leaf is not None:
            arrays.append(leaf)
    return arrays


def _sample(array: Any) -> np.ndarray | None:
    """Returns evenly spaced rows, with the columns on the last axis; `None` unless numeric."""
    is_pandas = hasattr(array, "iloc")
    is_tensor = isinstance(array, tf.Tensor) and array.dtype.is_numeric
    if not (is_pandas or is_tensor or isinstance(array, np.ndarray)):
        return None
    shape = tuple(array.shape)
    if not shape or np.prod(shape[1:]) > _MAX_ROW_SIZE:
        return None
    # By default, TensorFlow would copy the whole tensor to a GPU in order to slice it. A tensor
    # that is on a GPU already is sliced there.
    with tf.device(array.backing_device if is_tensor else None):
        rows = (array.iloc if is_pandas else array)[:: shape[0] // _SAMPLED_ROWS + 1]
    if np.iscomplexobj(np.asarray(rows)):
        return None
    try:
        values = np.asarray(rows, np.float64)
    except TypeError, ValueError:
        return None
    return values if values.ndim > 1 else values[:, None]


def _hash(tables: Iterable[Sequence[bytes]]) -> str:
    return hashlib.blake2b(b"".join(map(b"".join, tables)), digest_size=8).hexdigest()
