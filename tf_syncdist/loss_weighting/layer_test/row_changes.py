"""Decides whether a change of one example has reached the other examples of a tensor. Pure."""

import numpy as np

# Changes below this fraction of a tensor's largest value are rounding errors, by the item size.
_TOLERANCES = {2: 2e-2, 4: 1e-4, 8: 1e-9}


def is_confined(before: np.ndarray, after: np.ndarray, examples: int) -> bool:
    """Returns whether two arrays of equal shape differ only in the entries of the first example.

    The batch axis need not be the first, and may be merged with another axis, as for the windows of
    an image. Then it is enough that the changed slices are no more than one example's share.

    Args:
        before: A tensor that was computed from a batch.
        after: The same tensor, after the first example was replaced.
        examples: The size of the batch.
    """
    if before.shape[:1] == (examples,) and np.array_equal(before[1:], after[1:]):
        return True
    changed = _changed_entries(before, after)
    if not changed.any():
        return True
    for axis, size in enumerate(changed.shape):
        others = tuple(other for other in range(changed.ndim) if other != axis)
        slices = np.asarray(changed.any(axis=others))
        if size == examples:
            if not slices[1:].any():
                return True
        elif size % examples == 0 and slices.sum() <= size // examples:
            # A change of a few features in all examples would pass this test too.
            if axis == 0 or examples not in changed.shape[:axis]:
                return True
    return False


def _changed_entries(before: np.ndarray, after: np.ndarray) -> np.ndarray:
    if before.dtype.kind in "biuOSU":
        return np.asarray(before != after)
    is_complex = before.dtype.kind == "c"
    tolerance = _TOLERANCES.get(before.dtype.itemsize // (1 + is_complex), _TOLERANCES[2])
    if before.dtype.itemsize < 4:
        before, after = before.astype(np.float32), after.astype(np.float32)
    scale = np.abs(before[np.isfinite(before)]).max(initial=0)
    return np.asarray(~np.isclose(before, after, rtol=0, atol=tolerance * scale, equal_nan=True))
