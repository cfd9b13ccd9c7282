"""Arrays in versioned .npz files, written in one go and checked before they are used."""

import os
import zipfile
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np


def save(path: str | os.PathLike, kind: str, version: int, arrays: Mapping[str, Any]) -> None:
    """Writes arrays to a file that says what it is.

    The file has its name only when it is complete, so nobody ever reads half of one.
    """
    path = Path(path)
    partial = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        with open(partial, "wb") as file:
            np.savez_compressed(file, kind=kind, version=version, **arrays)
        os.replace(partial, path)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise


def load(
    path: str | os.PathLike,
    kind: str,
    versions: tuple[int, ...],
    names: Collection[str],
    error: type[Exception],
) -> dict[str, np.ndarray]:
    """Returns what `save` wrote in one of some versions, with some names at least.

    Nothing is unpickled.
    """
    try:
        with np.load(path, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except FileNotFoundError as e:
        raise error(
            f"Expected the file of a {kind}. Received: {str(path)!r}, which does not exist."
        ) from e
    except Exception as e:  # noqa: BLE001 - NumPy and zipfile raise anything about damaged files
        # For an unknown format, NumPy's message advises loading the file unsafely.
        is_other_format = isinstance(e, ValueError) and not zipfile.is_zipfile(path)
        cause = "not an .npz file" if is_other_format else f"{type(e).__name__}: {e}"
        raise error(
            f"Expected the file of a {kind}, as tf_syncdist writes it. Received: {str(path)!r}, "
            f"which cannot be read ({cause}). The file has another format, or is "
            "truncated or damaged; write it again."
        ) from e
    found = str(arrays.pop("kind", "something else"))
    if found != kind:
        raise error(
            f"Expected the file of a {kind}. Received: {str(path)!r}, which contains {found!r}. "
            "Check the path."
        )
    number = arrays.pop("version", np.array(None))
    if number.shape != () or number.dtype.kind not in "iu" or int(number) not in versions:
        raise error(
            f"Expected a {kind} of format {versions[-1]}. Received: {str(path)!r}, which has "
            f"format {number}. It was written by another version of tf_syncdist; write it again "
            "with this one."
        )
    missing = [name for name in names if name not in arrays]
    if missing:
        raise error(
            f"Expected {', '.join(names)} in the file of a {kind}. "
            f"Received: {str(path)!r} without {', '.join(missing)}. Write it again."
        )
    return arrays
