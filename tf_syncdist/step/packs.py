"""Joins the values of an all-reduce into flat tensors, which cross to or from a GPU in one copy.

Each value starts at a cache line within its pack. TensorFlow can then split the pack without a
copy, and consecutive sums already form a pack in the memory in which the worker receives them.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.step.runtime.step_exchanges import padded_bytes


def packable_bytes(value: Any) -> int:
    """Returns the size of a tensor or spec, or 0 if it cannot be a part of a pack."""
    # TensorFlow keeps some integers in host memory.
    if isinstance(value, tf.IndexedSlices) or not value.dtype.is_floating:
        return 0
    return (value.shape.num_elements() or 0) * value.dtype.size


class Packs:
    """A grouping of values. In their packed form, the packs follow the values that stay alone.

    Args:
        values: The tensors, or their specs.
        groups: The indices of values to join, in their order within the pack. A group becomes one
            pack for each dtype.

    Attributes:
        specs: The specs of the packed form; only for dense `values`.
    """

    def __init__(self, values: Sequence[Any], groups: Iterable[Iterable[int]] = ()) -> None:
        self._specs = [tf.TensorSpec(value.shape, value.dtype) for value in values]
        by_dtype: dict[tuple[int, tf.DType], list[int]] = {}
        for number, group in enumerate(groups):
            for index in group:
                if packable_bytes(values[index]):
                    by_dtype.setdefault((number, values[index].dtype), []).append(index)
        self._packs = [pack for pack in by_dtype.values() if len(pack) > 1]
        packed = {index for pack in self._packs for index in pack}
        self._alone = [index for index in range(len(values)) if index not in packed]
        self._sizes = {index: self._specs[index].shape.num_elements() for index in packed}
        self._padded_sizes = {
            index: padded_bytes(packable_bytes(values[index])) // values[index].dtype.size
            for index in packed
        }
        self.specs = [self._specs[index] for index in self._alone]
        for pack in self._packs:
            size = sum(self._padded_sizes[index] for index in pack)
            self.specs.append(tf.TensorSpec([size], self._specs[pack[0]].dtype))

    def join(self, values: Sequence[Any]) -> list[Any]:
        """Emits the packed form of tensors."""
        joined = [values[index] for index in self._alone]
        for pack in self._packs:
            parts = []
            for index in pack:
                value = values[index]
                parts.append(value if value.shape.rank == 1 else tf.reshape(value, [-1]))
                if padding := self._padded_sizes[index] - self._sizes[index]:
                    parts.append(tf.zeros([padding], value.dtype))
            joined.append(tf.concat(parts, 0))
        return joined

    def split(self, joined: Sequence[Any]) -> list[Any]:
        """Emits the inverse of `join`."""
        values = dict(zip(self._alone, joined, strict=False))
        for pack, flat in zip(self._packs, joined[len(self._alone) :], strict=True):
            parts = tf.split(flat, [self._padded_sizes[index] for index in pack])
            for index, part in zip(pack, parts, strict=True):
                shape, size = self._specs[index].shape, self._sizes[index]
                part = part if size == self._padded_sizes[index] else tf.slice(part, [0], [size])
                values[index] = part if shape.rank == 1 else tf.reshape(part, shape)
        return [values[index] for index in range(len(values))]

    def join_arrays(self, arrays: list[np.ndarray]) -> list[np.ndarray]:
        """Returns the packed form of arrays, as views if they are laid out as a pack already."""
        if not self._packs:
            return arrays
        joined = [arrays[index] for index in self._alone]
        return joined + [_joined([arrays[index] for index in pack]) for pack in self._packs]


def _joined(arrays: Sequence[np.ndarray]) -> np.ndarray:
    first, memory = arrays[0], arrays[0].base
    *starts, nbytes = np.cumsum([0, *(padded_bytes(array.nbytes) for array in arrays)]).tolist()
    if isinstance(memory, np.ndarray) and memory.dtype == np.uint8 and memory.ndim == 1:
        address = first.ctypes.data
        offset = address - memory.ctypes.data
        if offset + nbytes <= memory.size and all(
            array.base is memory and array.ctypes.data == address + start
            for array, start in zip(arrays, starts, strict=True)
        ):
            return memory[offset : offset + nbytes].view(first.dtype)
    flat = np.zeros(nbytes // first.itemsize, first.dtype)
    for array, start in zip(arrays, starts, strict=True):
        flat[start // first.itemsize :][: array.size] = array.reshape(-1)
    return flat
