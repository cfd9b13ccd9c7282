"""Files that hold a model, its optimizer and how far its training has come.

A file is an .npz archive of plain arrays. The first of them is JSON, which says what the others
are; nothing is ever unpickled. Files are written under another name first, so a file with its
right name is always whole.
"""

import contextlib
import functools
import json
import os
import re
import shutil
import tempfile
import uuid
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import IO, Any

import numpy as np
import tensorflow as tf

from tf_syncdist.errors import BackupError
from tf_syncdist.propagation.variable_names import unnumbered

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):/")


def reachable(path: str | os.PathLike[str]) -> str:
    """Returns the path of a folder as TensorFlow takes it, or raises a ValueError."""
    given = os.fspath(path).removeprefix("file://")
    scheme = _SCHEME.match(given)
    known = [s for s in tf.io.gfile.get_registered_schemes() if s]
    is_known, is_whole = scheme is not None and scheme[1] in known, "://" in given
    if scheme is None or is_known == is_whole:
        return given
    if is_known:
        raise ValueError(
            f'Expected a path such as "{scheme[1]}://folder". Received: {given!r}, which has lost '
            "a slash, as pathlib.Path does to it. Give the path as a string."
        )
    raise ValueError(
        f"Expected a path of this machine or of a file system that TensorFlow knows: "
        f"{', '.join(sorted(known))}. Received: {given!r}. Import the package that adds "
        f"{scheme[1]!r} to TensorFlow first, such as tensorflow_io, or mount it."
    )


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except tf.errors.OpError as e:
        raise OSError(e.message) from e


_FORMAT = "tf_syncdist backup 1"
_CONTENTS = "contents"
_NAME = re.compile(r"backup-\d{8}\.npz")
_UNFINISHED = re.compile(r"backup-.*\.unfinished")


class BackupDirectory:
    """The backups of one training.

    They are on this machine, or where TensorFlow reaches them, such as "gs://bucket/folder".
    """

    def __init__(self, path: str | os.PathLike[str], keep: int) -> None:
        self._path = reachable(path)
        self._is_local = "://" not in self._path
        self._keep = keep

    @property
    def newest(self) -> str | None:
        return max(self._names(_NAME), default=None)

    def place(self, name: str) -> str:
        return os.path.join(self._path, name)

    def save(self, epoch: int, variables: Sequence[Any]) -> None:
        """Writes a backup and deletes those that are too many."""
        values = [np.asarray(v.numpy()) for v in variables]
        found = [(v.path, a.dtype.name, a.shape) for v, a in zip(variables, values, strict=True)]
        contents = {"format": _FORMAT, "epoch": epoch, "variables": found}
        arrays = {
            _CONTENTS: np.frombuffer(json.dumps(contents).encode(), np.uint8),
            **{_name(i): _plain(value) for i, value in enumerate(values)},
        }
        last = self.newest
        number = 0 if last is None else 1 + int(last[len("backup-") : -len(".npz")])
        self._write(f"backup-{number:08d}.npz", arrays)
        self._delete(self._names(_NAME)[: -self._keep])

    def restore(self, name: str, variables: Sequence[Any]) -> int:
        """Reads a backup into variables, and returns the epoch with which training goes on.

        If the file is damaged or of another model, there is a `BackupError`, and nothing is
        changed.
        """
        file = self.place(name)
        try:
            with (
                _as_os_error(),
                tf.io.gfile.GFile(file, "rb") as stored,
                np.load(stored, allow_pickle=False) as archive,
            ):
                contents = json.loads(archive[_CONTENTS].tobytes())
                if contents["format"] != _FORMAT:
                    raise ValueError("it has another format")
                # These are in the order of the arrays.
                epoch, found = contents["epoch"], contents["variables"]
                _check(file, found, variables)
                values = [
                    archive[_name(i)].view(dtype).reshape(shape)
                    for i, (_, dtype, shape) in enumerate(found)
                ]
        except BackupError:
            raise
        except (OSError, EOFError, ValueError, TypeError, KeyError, zipfile.BadZipFile) as e:
            raise BackupError(
                f"Expected a backup of BackupAndRestore in {file}. Received: a file that cannot be "
                f"read as one ({type(e).__name__}: {e}). Delete it to go on with an older one of "
                "the same directory, or else from the beginning."
            ) from e
        for variable, value in zip(variables, values, strict=True):
            variable.assign(value)
        return epoch

    def tidy(self) -> None:
        """Deletes what an interrupted `save` has left behind."""
        self._delete(self._names(_UNFINISHED))

    def clear(self) -> None:
        """Deletes all backups, and the directory if nothing else is in it."""
        self.tidy()
        self._delete(self._names(_NAME))
        # Some have no folders of their own: these are gone with their last file.
        with contextlib.suppress(tf.errors.OpError):
            if not tf.io.gfile.listdir(self._path):
                tf.io.gfile.rmtree(self._path)

    def _names(self, pattern: re.Pattern[str]) -> list[str]:
        with _as_os_error():
            found = tf.io.gfile.listdir(self._path) if tf.io.gfile.isdir(self._path) else []
        return sorted(name for n in found if pattern.fullmatch(name := n.rstrip("/")))

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            with _as_os_error(), contextlib.suppress(tf.errors.NotFoundError):
                tf.io.gfile.remove(self.place(name))

    def _write(self, name: str, arrays: Mapping[str, Any]) -> None:
        unfinished = self.place(f"{name}.{uuid.uuid4().hex}.unfinished")
        with _as_os_error():
            tf.io.gfile.makedirs(self._path)
            try:
                with self._create(unfinished) as file:
                    np.savez(file, **arrays)
                tf.io.gfile.rename(unfinished, self.place(name), overwrite=True)
            except BaseException:
                with contextlib.suppress(tf.errors.OpError):
                    tf.io.gfile.remove(unfinished)
                raise
        if self._is_local:
            directory = os.open(self._path, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    @contextlib.contextmanager
    def _create(self, path: str) -> Iterator[IO[bytes]]:
        if self._is_local:
            with open(path, "xb", opener=functools.partial(os.open, mode=0o600)) as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
            return
        # An archive is not written from its begin to its end, which is all that others can.
        with tempfile.TemporaryFile() as whole, tf.io.gfile.GFile(path, "wb") as file:
            yield whole
            whole.seek(0)
            shutil.copyfileobj(whole, file, 2**24)


def _name(index: int) -> str:
    return f"variable_{index}"


def _plain(value: np.ndarray) -> np.ndarray:
    """Returns an array of one of NumPy's own types, which bfloat16 is not."""
    if value.dtype.isbuiltin == 1:
        return value
    return np.ascontiguousarray(value).reshape(-1).view(np.uint8)


def _check(file: str, found: Sequence[Sequence], variables: Sequence[Any]) -> None:
    there = [(path, dtype, tuple(shape)) for path, dtype, shape in found]
    wanted = [(v.path, np.asarray(v.numpy()).dtype.name, tuple(v.shape)) for v in variables]
    stored: Any
    own: Any
    for stored, own in zip(there, wanted, strict=False):
        if (unnumbered(stored[0]), *stored[1:]) != (unnumbered(own[0]), *own[1:]):
            break
    else:
        if len(there) == len(wanted):
            return
        stored, own = f"{len(there)} variables", f"{len(wanted)} variables"
    raise BackupError(
        f"Expected a backup of this model and optimizer in {file}: {own}. Received: {stored}. Use "
        "a directory of its own for each training, or delete the file to begin anew."
    )
