"""Writes a model to a hidden directory, and then renames each file into place.

Workers do not wait for each other, because a script may save on any subset of them.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tf_syncdist.checkpoints.model_saving import save_log
from tf_syncdist.checkpoints.storage.redaction import without_password
from tf_syncdist.cluster import departures

_PREFIX = ".tf_syncdist-saving-"
# These refer to the other files of a model, so they are renamed last.
_INDEX_SUFFIXES = (".index", ".json", ".pb")


@contextlib.contextmanager
def staged(path: Any, creates_parents: bool, save: save_log.Save | None = None) -> Iterator[Any]:
    """Yields a path to write instead of `path`; or `path` itself, if it cannot be replaced.

    Args:
        path: The destination: a file, a directory or the prefix of several files.
        creates_parents: Whether the writer would create missing directories.
        save: Identifies the call, if the format forbids mixing the files of different workers.
    """
    parent = _staging_parent(path, creates_parents)
    if parent is None:
        yield path
    else:
        yield from _staged_in(parent, path, save)
    if isinstance(path, str | os.PathLike) and _PREFIX not in (text := os.fspath(path)):
        departures.record_save(without_password(text))


def _staged_in(parent: str, path: Any, save: save_log.Save | None) -> Iterator[str]:
    target = Path(path).absolute()
    with tempfile.TemporaryDirectory("", _PREFIX, parent, ignore_cleanup_errors=True) as folder:
        written = Path(folder, target.name)
        yield str(written)
        moves = {
            source: target.parent / source.relative_to(folder) for source in Path(folder).rglob("*")
        }
        if save is None:
            _publish(moves)
            return
        with save_log.locked(target if written.is_dir() else target.parent, save) as is_published:
            if not (is_published and all(map(os.path.exists, moves.values()))):
                _publish(moves)


def _staging_parent(path: Any, creates_parents: bool) -> str | None:
    """Returns a writable directory on the file system of `path`, or `None` to write directly."""
    if not isinstance(path, str | os.PathLike):
        return None
    text = os.fspath(path)
    is_staged_already = _PREFIX in text
    if not text or "://" in text or is_staged_already or Path(text).name == "..":
        return None
    target = os.path.realpath(text)
    parent = os.path.dirname(target)
    if creates_parents:
        # The writer reports a failure in its own terms.
        with contextlib.suppress(OSError):
            os.makedirs(parent, exist_ok=True)
    if os.path.isdir(target):
        if os.path.ismount(target) or not _is_writable(parent):
            parent = target
    elif os.path.exists(target) and not os.path.isfile(target):
        return None
    return parent if _is_writable(parent) else None


def _is_writable(directory: str) -> bool:
    return os.access(directory, os.W_OK | os.X_OK)


def _publish(moves: dict[Path, Path]) -> None:
    for directory in filter(Path.is_dir, moves):
        moves[directory].mkdir(parents=True, exist_ok=True)
    files = filter(Path.is_file, moves)
    for source in sorted(files, key=lambda file: file.suffix in _INDEX_SUFFIXES):
        target = os.path.realpath(moves[source])
        with contextlib.suppress(OSError):
            shutil.copymode(target, source)
        try:
            os.replace(source, target)
        except OSError:
            # Some mounts of object stores cannot rename, and a file may be a mount point itself.
            shutil.copyfile(source, target)
