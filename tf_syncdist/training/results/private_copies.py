"""Gives a script the version of a file that a `fit` had written when it ended.

Folds often share a `ModelCheckpoint` path, and load, copy or rename the file after each `fit`. When
a late or restarted worker gets there, that file may belong to a later fold, which still needs it.
"""

import atexit
import contextlib
import errno
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tf_syncdist.training.runtime.script_frame import ScriptFrame
from tf_syncdist.training.tf_internals.patching import Patch

_folders: dict[str, tempfile.TemporaryDirectory] = {}
# The paths that the script has removed or renamed, and whose shared files it must not see.
_removed: set[str] = set()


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
    _check_not_removed(path)
    return os.path.join(_folders[_key_of(path)].name, os.path.basename(path))


def drop(path: Any) -> None:
    if exists(path):
        _folders.pop(_key_of(path)).cleanup()
        _removed.discard(_key_of(path))


def _check_not_removed(path: Any) -> None:
    if _removed and _key_of(path) in _removed:
        raise FileNotFoundError(
            errno.ENOENT,
            "The script has removed or renamed this file. It is still listed, because a later "
            "`fit` may need it. Check with `os.path.exists`, or give each `fit` its own file name",
            os.fspath(path),
        )


def _hide(path: Any) -> None:
    """Removes a file for this process now, and for all others once the script has finished."""
    _check_not_removed(path)
    _removed.add(_key_of(path))
    script = ScriptFrame()
    script.find_main()
    atexit.register(_remove_if_finished, _key_of(path), script)


def _remove_if_finished(path: str, script: ScriptFrame) -> None:
    if path in _removed and script.has_returned:
        drop(path)
        with contextlib.suppress(FileNotFoundError):
            os.remove(path)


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
    stat = os.stat
    for owner in (os, Path):
        Patch(owner, "stat", _stat, "The next fold may load the file if it exists.").install()
    # `shutil` looks the function up in these sets.
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if stat in supported:
            supported.add(os.stat)


def _stat(original: Callable, path: Any, **kwargs: Any) -> os.stat_result:
    if kwargs.get("dir_fd") is None:
        _check_not_removed(path)
    return original(path, **kwargs)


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
    _hide(src)
    drop(dst)


def _remove(original: Callable, path: Any, **kwargs: Any) -> None:
    if kwargs or not exists(path):
        original(path, **kwargs)
    else:
        _hide(path)
