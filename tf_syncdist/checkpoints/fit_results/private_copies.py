"""Lets a worker that is out of step with worker 0 load the file that its `fit` has saved.

Folds often share a `ModelCheckpoint` path. Worker 0 writes that file in the order of its script,
also when it restores finished folds after a restart. A worker that is ahead of it or behind it
would find another fold's model there, so `load_weights` and `load_model` read a private copy.
"""

import dataclasses
import os
import tempfile
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.model_saving.staging import staged


@dataclasses.dataclass
class _Copy:
    folder: tempfile.TemporaryDirectory
    file: str
    is_needed: Callable[[], bool]
    # Whether the script may still run the chief's code for the `fit` that has saved it.
    is_recent: bool = True


_copies: dict[str, _Copy] = {}


def create(path: str, is_needed: Callable[[], bool] = lambda: True) -> str:
    """Returns where to write the file that stands for `path` while `is_needed`, until `drop`."""
    drop(path)
    folder = tempfile.TemporaryDirectory(prefix="tf_syncdist-")
    file = os.path.join(folder.name, os.path.basename(path))
    _copies[_key_of(path)] = _Copy(folder, file, is_needed)
    return file


def path_to_read(path: Any) -> Any:
    """Returns the file that has what `path` had at this point of an uninterrupted script."""
    copy = _copies.get(_key_of(path)) if _copies else None
    return copy.file if copy is not None and copy.is_needed() else path


def drop(path: Any) -> None:
    if _copies and (copy := _copies.pop(_key_of(path), None)):
        copy.folder.cleanup()


def begin_fit(is_with_worker_0: bool) -> None:
    """Drops all copies if this worker and worker 0 are at the same point of the script."""
    for path, copy in list(_copies.items()):
        copy.is_recent = False
        if is_with_worker_0:
            drop(path)


def publish(is_final: bool) -> None:
    """Writes the latest call's copies to their real paths, for a worker that acts as the chief.

    While worker 0 catches up after a restart, it and its successor both run the chief's code. So
    each writes its file again when its script first reads `is_chief`, which `is_final` marks.
    """
    for path, copy in _copies.items():
        if copy.is_recent and copy.is_needed():
            with staged(path, creates_parents=True) as target:
                tf.io.gfile.copy(copy.file, target, overwrite=True)
        copy.is_recent &= not is_final


def _key_of(path: Any) -> str:
    if not isinstance(path, str | os.PathLike):
        return ""
    text = os.fspath(path)
    return text if "://" in str(text) else os.path.abspath(text)
