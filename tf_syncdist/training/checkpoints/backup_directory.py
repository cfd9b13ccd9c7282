"""The directory that holds the checkpoints of one training.

Each file is written under a temporary name and then renamed. Older files are deleted only after
that, so a crash or a full disk never loses the previous checkpoint.
"""

import contextlib
import functools
import os
import re
import shutil
import tempfile
import uuid
import zipfile
from collections.abc import Iterable, Iterator
from typing import IO

import numpy as np
import tensorflow as tf

from tf_syncdist.errors import BackupError
from tf_syncdist.training.checkpoints.checkpoint import Checkpoint

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):/")


def reachable(path: str | os.PathLike[str]) -> str:
    """Returns a directory path as a string for TensorFlow's file API.

    Raises:
        ValueError: If the URL is malformed, or TensorFlow does not support its file system.
    """
    given = os.fspath(path).removeprefix("file://")
    scheme = _SCHEME.match(given)
    known = [s for s in tf.io.gfile.get_registered_schemes() if s]
    is_known, is_whole = scheme is not None and scheme[1] in known, "://" in given
    if scheme is None or is_known == is_whole:
        return given
    if is_known:
        raise ValueError(
            f'A remote backup directory must have the form "{scheme[1]}://folder". Received: '
            f"{given!r}, which is missing a slash (pathlib.Path removes it). Pass the path as a "
            "string."
        )
    raise ValueError(
        "The backup directory must be local or on a file system that TensorFlow supports: "
        f"{', '.join(sorted(known))}. Received: {given!r}. Import the package that adds "
        f"{scheme[1]!r} to TensorFlow first, such as tensorflow_io, or mount the file system."
    )


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except tf.errors.OpError as e:
        raise OSError(e.message) from e


_DAMAGE = (OSError, EOFError, ValueError, TypeError, KeyError, AttributeError, zipfile.BadZipFile)
_NAME = re.compile(r"backup-\d{8}\.npz")
_UNFINISHED = re.compile(r"backup-.*\.unfinished")


class BackupDirectory:
    """The backup files of one training run.

    The directory is local or on a file system that TensorFlow supports, such as "gs://bucket/dir".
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

    def save(self, checkpoint: Checkpoint) -> str:
        """Writes a checkpoint, deletes the surplus ones, and returns its path."""
        last = self.newest
        number = 0 if last is None else 1 + int(last[len("backup-") : -len(".npz")])
        name = f"backup-{number:08d}.npz"
        self._write(name, checkpoint)
        self._delete(self._names(_NAME)[: -self._keep])
        return self.place(name)

    def load(self, name: str) -> Checkpoint:
        """Reads a checkpoint; raises a `BackupError` if the file is damaged."""
        file = self.place(name)
        try:
            with (
                _as_os_error(),
                tf.io.gfile.GFile(file, "rb") as stored,
                np.load(stored, allow_pickle=False) as archive,
            ):
                return Checkpoint.read(archive)
        except _DAMAGE as e:
            raise BackupError(
                f"The backup {file} cannot be read ({type(e).__name__}: {e}). Delete it to resume "
                "from an older backup in the same directory, or to start from the beginning."
            ) from e

    def tidy(self) -> None:
        """Deletes what an interrupted `save` has left behind."""
        self._delete(self._names(_UNFINISHED))

    def clear(self) -> None:
        """Deletes all backups, and the directory if nothing else is in it."""
        self.tidy()
        self._delete(self._names(_NAME))
        # Object stores have no real directories: a directory disappears with its last file.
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

    def _write(self, name: str, checkpoint: Checkpoint) -> None:
        unfinished = self.place(f"{name}.{uuid.uuid4().hex}.unfinished")
        with _as_os_error():
            tf.io.gfile.makedirs(self._path)
            try:
                with self._create(unfinished) as file:
                    checkpoint.write(file)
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
        # Writing an archive needs `seek`, which remote file systems lack.
        with tempfile.TemporaryFile() as whole, tf.io.gfile.GFile(path, "wb") as file:
            yield whole
            whole.seek(0)
            shutil.copyfileobj(whole, file, 2**24)
