"""Checksums of whole arrays, tensors and tables."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.hashing import stable_hash

# Limits the extra memory, because TensorFlow copies each block.
_BLOCK_BYTES = 2**22


def is_array(value: Any) -> bool:
    """Returns whether `checksum` accepts a value."""
    if isinstance(value, np.ndarray | tf.Tensor | tf.RaggedTensor | tf.SparseTensor):
        return True
    # These are optional, so they are recognized without an import.
    library = type(value).__module__.partition(".")[0]
    method = {"pandas": "to_numpy", "scipy": "tocsr", "torch": "numpy", "h5py": "astype"}
    is_jax = library in ("jax", "jaxlib") and hasattr(value, "__array__")
    return is_jax or (library in method and hasattr(value, method[library]))


def checksum(array: Any) -> int:
    """Returns a hash of the shape, the type and every element."""
    if isinstance(array, tf.RaggedTensor | tf.SparseTensor):
        return stable_hash(map(checksum, tf.nest.flatten(array, expand_composites=True)))
    if isinstance(array, tf.Tensor):
        return _of_tensor(array)
    if hasattr(array, "tocsr"):
        rows = array.tocsr()
        return stable_hash([rows.shape, *map(checksum, (rows.data, rows.indices, rows.indptr))])
    if hasattr(array, "iloc") and array.ndim == 2:
        if array.dtypes.nunique() == 1:
            return stable_hash([*array.columns, checksum(array.to_numpy())])
        # Converting the whole table would turn every element into an object.
        return stable_hash((name, checksum(column)) for name, column in array.items())
    if hasattr(array, "detach"):
        array = array.detach().cpu().numpy()
    elif hasattr(array, "to_numpy"):
        array = array.to_numpy()
    return stable_hash([array.shape, array.dtype, *map(_of_block, _blocks(array))])


def _of_tensor(tensor: tf.Tensor) -> int:
    if not tf.is_symbolic_tensor(tensor) and tensor.dtype.is_numpy_compatible:
        is_plain = tensor.dtype not in (tf.string, tf.bfloat16) and tensor.device.endswith("CPU:0")
        # Unlike `numpy()`, a buffer does not copy the tensor.
        return checksum(np.asarray(memoryview(tensor) if is_plain else tensor.numpy()))
    return stable_hash([tensor.shape, tensor.dtype.name])


def _blocks(array: Any) -> Iterator[np.ndarray]:
    """Yields the elements of an array in blocks that depend only on its shape and layout."""
    if isinstance(array, np.ndarray) and array.flags.f_contiguous and not array.flags.c_contiguous:
        # Reading it by rows would take many times as long. The empty block marks the layout.
        yield np.empty(0)
        array = array.T
    if not array.shape:
        yield np.asarray(array).reshape(1)
        return
    row_bytes = int(np.prod(array.shape[1:])) * array.dtype.itemsize
    if row_bytes > _BLOCK_BYTES:
        for index in range(len(array)):
            yield from _blocks(array[index])
        return
    rows = _BLOCK_BYTES // max(row_bytes, 1)
    for start in range(0, len(array), rows):
        yield np.asarray(array[start : start + rows])


def _of_block(block: np.ndarray) -> object:
    if block.dtype.hasobject:
        return stable_hash(map(_of_object, block.ravel().tolist()))
    data = np.ascontiguousarray(block).reshape(1, -1).view(np.uint8)
    if not data.size:
        return None
    # Several times as fast as the hashes of Python's library, and stable across versions.
    with tf.device("/CPU:0"), tf.init_scope():
        return tf.fingerprint(data).numpy().tobytes()


def _of_object(item: Any) -> object:
    if isinstance(item, str | bytes):
        return repr(item)
    if isinstance(item, list | tuple):
        return [*map(_of_object, item)]
    if is_array(item):
        return checksum(item)
    # The default text of an object contains its address.
    return type(item).__name__ if " at 0x" in (text := repr(item)) else text
