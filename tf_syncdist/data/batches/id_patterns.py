"""Hashes that prove that two workers number the same classes or tokens differently.

Label noise and random masking also change ids, but each one by itself. Only another numbering
replaces all occurrences of an id with the same other id.
"""

import hashlib

import numpy as np

_MAX_IDS = 4096


def hashes(value: np.ndarray) -> tuple[int, int]:
    """Returns a hash of the positions that have equal ids, and one of the ids that repeat.

    Both are 0 if `value` does not hold ids, or if none of them repeats.
    """
    ids, first, inverse, counts = np.unique(
        _ids(value), return_index=True, return_inverse=True, return_counts=True
    )
    is_repeated = counts[inverse] > 1
    if not is_repeated.any():
        return 0, 0
    return _hash(first[inverse]), _hash(ids[inverse][is_repeated])


def _ids(value: np.ndarray) -> np.ndarray:
    """Returns the first ids of a batch of labels or sequences, which may be one-hot."""
    none = np.empty(0, np.int64)
    if value.dtype.kind not in "biuf" or value.ndim > 3 or not value.size:
        return none
    value = value[:_MAX_IDS]
    if value.ndim > 1 and value.shape[-1] > 1 and _is_one_hot(value):
        value = value.argmax(-1)
    # Augmentation may shift or invert all pixels of a batch alike.
    if value.ndim > 2 or (value.ndim == 2 and value.dtype == np.uint8 and value.shape[1] > 1):
        return none
    ids = value.ravel()[:_MAX_IDS]
    if ids.dtype.kind == "f" and not np.all((np.abs(ids) <= 2**15) & (ids == np.floor(ids))):
        return none
    return ids.astype(np.int64)


def _is_one_hot(value: np.ndarray) -> bool:
    return bool(np.all(np.count_nonzero(value, axis=-1) == 1) and np.all(value.max(-1) == 1))


def _hash(values: np.ndarray) -> int:
    return int.from_bytes(hashlib.blake2b(values.astype("<i8").tobytes(), digest_size=8).digest())
