"""Serializes nested numbers, strings, bytes and arrays. The formats hold no code."""

import contextlib
import functools
import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from tf_syncdist.transport.collectives import columns

_LENGTH_BYTES = 8
# Arrays start at multiples of this, so that NumPy can use them where they are.
_ALIGNMENT = 8


def to_document(value: Any, store: Callable[[np.ndarray], Any]) -> Any:
    """Converts a tree to JSON values. A container other than a list is an object keyed by its type.

    Checkpoints contain this document, so a change needs a new checkpoint format.

    Args:
        value: The tree.
        store: Takes each array, and returns a JSON value that refers to it.

    Raises:
        TypeError: If the tree contains any other type.
    """
    if isinstance(value, np.generic):
        return {"scalar": store(np.asarray(value))}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list):
        if len(value) >= columns.MIN_ITEMS:
            with contextlib.suppress(columns.NotPackableError):
                # A list that turns out not to be packable must have stored nothing.
                packed = columns.pack(value, lambda arrays: arrays[0])
                return {"columns": _with_stored_arrays(packed, store)}
        return [to_document(item, store) for item in value]
    if isinstance(value, tuple):
        return {"tuple": to_document(list(value), store)}
    if isinstance(value, Mapping):
        return {"dict": to_document([*map(list, value.items())], store)}
    if isinstance(value, bytes):
        return {"bytes": store(np.frombuffer(value, np.uint8))}
    if hasattr(value, "numpy"):
        return to_document(value.numpy(), store)
    if isinstance(value, np.ndarray):
        return {"array": store(value)}
    raise TypeError(f"a value of type {type(value).__name__}")


def _with_stored_arrays(packed: Any, store: Callable[[np.ndarray], Any]) -> Any:
    if isinstance(packed, list):
        return [_with_stored_arrays(part, store) for part in packed]
    return store(packed) if isinstance(packed, np.ndarray) else packed


def from_document(node: Any, load: Callable[[Any], np.ndarray]) -> Any:
    """Inverts `to_document`; `load` returns the array for a reference."""
    if isinstance(node, list):
        return [from_document(item, load) for item in node]
    if not isinstance(node, dict):
        return node
    ((kind, content),) = node.items()
    if kind == "tuple":
        return tuple(from_document(content, load))
    if kind == "dict":
        return dict(from_document(content, load))
    if kind == "columns":
        return columns.unpack(content, load)
    array = load(content)
    if kind == "bytes":
        return array.tobytes()
    return array[()] if kind == "scalar" else array


def to_buffers(tree: Any) -> list[memoryview]:
    """Serializes a tree as a length, a JSON document and the arrays, which are not copied."""
    arrays = _ArrayWriter()
    document = json.dumps(to_document(tree, arrays.store), separators=(",", ":")).encode()
    document += b" " * (-len(document) % _ALIGNMENT)
    return [memoryview(len(document).to_bytes(_LENGTH_BYTES, "little") + document), *arrays.buffers]


def from_buffer(data: memoryview) -> Any:
    """Inverts `to_buffers`. The arrays are views of `data`."""
    start = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
    document = json.loads(bytes(data[_LENGTH_BYTES:start]))
    return from_document(document, functools.partial(_load, data[start:]))


class _ArrayWriter:
    """Lays out the arrays of a tree one after the other."""

    def __init__(self) -> None:
        self.buffers: list[memoryview] = []
        self._end = 0

    def store(self, array: np.ndarray) -> dict[str, Any]:
        if array.dtype.names or hasattr(array, "mask") or array.dtype.kind == "T":
            raise TypeError(f"a {type(array).__name__} with dtype {array.dtype}")
        if array.dtype.hasobject:
            return {"items": to_document(array.ravel().tolist(), self.store), "shape": array.shape}
        # Types that a library has added, such as bfloat16, are known by name only.
        dtype = array.dtype.name if array.dtype.isbuiltin == 2 else array.dtype.str
        offset, padding = self._end, bytes(-array.nbytes % _ALIGNMENT)
        self.buffers += [np.ravel(array).view(np.uint8).data, memoryview(padding)]
        self._end += array.nbytes + len(padding)
        return {"offset": offset, "size": array.nbytes, "dtype": dtype, "shape": array.shape}


def _load(data: memoryview, reference: dict[str, Any]) -> np.ndarray:
    if "items" in reference:
        flat = np.fromiter(
            from_document(reference["items"], functools.partial(_load, data)), object
        )
    else:
        raw = np.frombuffer(data, np.uint8, reference["size"], reference["offset"])
        flat = raw.view(reference["dtype"])
    return flat.reshape(reference["shape"])
