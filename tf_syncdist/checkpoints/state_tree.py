"""Serializes nested Python values and arrays as JSON and an .npz archive, which hold no code."""

import io
import json
import zipfile
from collections.abc import Mapping
from typing import IO, Any, cast

import numpy as np

from tf_syncdist.hashing import stable_hash
from tf_syncdist.transport.collectives import value_trees

_CONTENTS = "contents"


class _Sequential:
    """Hides a file's `seek`, so that `ZipFile` does not go back to rewrite each header."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def write(self, data: Any) -> int:
        self._file.write(data)
        return len(data)

    def flush(self) -> None:
        """Does nothing, because flushing a remote file may upload it."""


def write(file: IO[bytes], tree: Any) -> None:
    """Writes a tree as an archive: one JSON document, and the arrays to which it refers.

    The file is written from start to end, as object stores and their mounts require.
    """
    arrays: dict[str, Any] = {}
    # Views of the same memory are written once. The entry keeps the address from being reused.
    names: dict[tuple, tuple[str, np.ndarray]] = {}

    def store(array: np.ndarray) -> dict[str, Any]:
        _check_array(array)
        view = (array.ctypes.data, array.shape, array.strides, array.dtype)
        name, _ = names.setdefault(view, (f"array_{len(arrays)}", array))
        # The archive can describe only NumPy's own types, which bfloat16 is not.
        is_plain = array.dtype.isbuiltin == 1 or array.dtype.kind in "SU"
        arrays[name] = array if is_plain else np.ravel(array).view(np.uint8)
        dtype = array.dtype.str if is_plain else array.dtype.name
        return {"name": name, "dtype": dtype, "shape": array.shape}

    document = json.dumps(value_trees.to_document(tree, store))
    arrays[_CONTENTS] = np.frombuffer(document.encode(), np.uint8)
    # `np.savez` would copy every array, on cores that training needs.
    with zipfile.ZipFile(cast(IO[bytes], _Sequential(file)), "w") as archive:
        for name, array in arrays.items():
            flat = np.ravel(array)
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(
                    member, np.lib.format.header_data_from_array_1_0(flat)
                )
                member.write(flat.view(np.uint8).data)


def document_of(archive: Mapping[str, np.ndarray]) -> Any:
    """Returns the JSON document of an archive."""
    return json.loads(archive[_CONTENTS].tobytes())


def read(archive: Mapping[str, np.ndarray]) -> Any:
    """Returns the tree in an archive that `write` has produced."""

    def load(reference: dict[str, Any]) -> np.ndarray:
        flat = np.ravel(archive[reference["name"]])
        return flat.view(reference["dtype"]).reshape(reference["shape"])

    return value_trees.from_document(document_of(archive), load)


def read_without_arrays(archive: Mapping[str, np.ndarray]) -> Any:
    """Like `read`, with an empty array in place of each. It needs no library for their dtypes."""
    return value_trees.from_document(document_of(archive), lambda reference: np.empty(0))


def to_bytes(tree: Any) -> bytes:
    buffer = io.BytesIO()
    write(buffer, tree)
    return buffer.getvalue()


def from_bytes(data: bytes) -> Any:
    with np.load(io.BytesIO(data), allow_pickle=False) as archive:
        return read(archive)


def checksum(data: bytes) -> int:
    """Identifies an archive's contents by their CRCs, which reading the archive verifies."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        return stable_hash((one.filename, one.file_size, one.CRC) for one in archive.infolist())


def check(tree: Any) -> None:
    """Raises a `TypeError` if a tree contains a value that cannot be stored."""
    value_trees.to_document(tree, _check_array)


def _check_array(array: np.ndarray) -> None:
    if array.dtype.hasobject:
        raise TypeError(f"a value of type {type(array).__name__}")
