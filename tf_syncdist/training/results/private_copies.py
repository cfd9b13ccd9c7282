"""Gives a script the version of a file that a `fit` had written when it ended.

Folds often share a `ModelCheckpoint` path, and load, copy or rename the file after each `fit`. When
a late or restarted worker gets there, that file may belong to a later fold, which still needs it.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable
from typing import Any

from tf_syncdist.training.tf_internals.patching import Patch

_folders: dict[str, tempfile.TemporaryDirectory] = {}


def create(path: str) -> str:
    """Returns where to write the file that replaces `path` for this process, until `drop`."""
    _patch_file_functions()
    drop(path)
    _folders[_key_of(path)] = tempfile.TemporaryDirectory(prefix="tf_syncdist-")
    return path_to_read(path)


def exists(path: Any) -> bool:
    return bool(_folders) and _key_of(path) in _folders


def path_to_read(path: Any) -> Any:
    """Returns the file that has what `path` had at this point of an uninterrupted script."""
    if not exists(path):
        return path
    return os.path.join(_folders[_key_of(path)].name, os.path.basename(path))


def drop(path: Any) -> None:
    if exists(path):
        _folders.pop(_key_of(path)).cleanup()


def _key_of(path: Any) -> str:
    return os.path.abspath(path) if isinstance(path, str | os.PathLike) else ""


def _patch_file_functions() -> None:
    reason = "The script may keep the best model of a restored `fit` under another name."
    # Unlike a patch of `copyfile`, this also covers `from shutil import copyfile`.
    vars(shutil).setdefault("open", open)
    Patch(shutil, "open", _open, reason).install()
    Patch(os, "rename", _rename, reason).install()
    Patch(os, "replace", _rename, reason).install()
    for name in ("remove", "unlink"):
        Patch(os, name, _remove, "A later `fit` may still need the shared file.").install()


def _open(original: Callable, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if "r" not in mode:
        drop(file)
    return original(path_to_read(file), mode, *args, **kwargs)


def _rename(original: Callable, src: Any, dst: Any, **kwargs: Any) -> None:
    if kwargs or not exists(src):
        original(src, dst, **kwargs)
        drop(dst)
        return
    # Other workers may be reading the destination, which an earlier process has written.
    partial = f"{os.fsdecode(dst)}.{os.getpid()}.tmp"
    try:
        shutil.copyfile(path_to_read(src), partial)
        original(partial, dst)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.remove(partial)
    drop(dst)


def _remove(original: Callable, path: Any, **kwargs: Any) -> None:
    if kwargs or not exists(path):
        original(path, **kwargs)
