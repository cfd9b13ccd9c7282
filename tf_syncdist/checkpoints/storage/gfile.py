"""A directory on one of TensorFlow's remote file systems, such as gs://."""

import contextlib
import errno
import tempfile
from collections.abc import Iterator

import tensorflow as tf

from tf_syncdist.checkpoints.storage.interface import Contents

_ERRNOS = {
    tf.errors.NotFoundError: errno.ENOENT,
    tf.errors.PermissionDeniedError: errno.EACCES,
    tf.errors.UnauthenticatedError: errno.EACCES,
    tf.errors.InvalidArgumentError: errno.EINVAL,
    tf.errors.UnimplementedError: errno.ENOSYS,
}


def schemes() -> list[str]:
    return sorted(scheme for scheme in tf.io.gfile.get_registered_schemes() if scheme)


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except tf.errors.OpError as error:
        raise OSError(_ERRNOS.get(type(error), errno.EIO), error.message) from error


def _upload(path: str, url: str) -> None:
    if url.startswith("ram://"):
        # There, `copy` takes a name for a directory if another file's name starts with it.
        with open(path, "rb") as source, tf.io.gfile.GFile(url, "wb") as target:
            target.write(source.read())
        return
    # After a failed upload, the destructor of a `GFile` retries for minutes while it holds the
    # GIL. `copy` releases the GIL.
    tf.io.gfile.copy(path, url, overwrite=True)


class GfileStorage:
    """Implements `Storage` with `tf.io.gfile`."""

    # On an object store, a rename copies the object.
    can_rename = False

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self._has_bucket = False

    def names(self) -> list[str]:
        # `isdir` and `listdir` report every error as a missing directory, but `stat` does not.
        try:
            with _as_os_error():
                if self._url.rpartition("/")[0] == "gs:/":
                    self._check_bucket()
                else:
                    tf.io.gfile.stat(self._url)
        except FileNotFoundError:
            return []
        try:
            with _as_os_error():
                return [name.rstrip("/") for name in tf.io.gfile.listdir(self._url)]
        except FileNotFoundError as error:
            raise OSError(errno.EIO, "the directory exists, but could not be listed") from error

    def size(self, name: str) -> int:
        with _as_os_error():
            return int(tf.io.gfile.stat(f"{self._url}/{name}").length)

    def modified(self, name: str) -> float:
        with _as_os_error():
            return float(tf.io.gfile.stat(f"{self._url}/{name}").mtime_nsec / 1e9)

    def read(self, name: str) -> bytes:
        with _as_os_error(), tf.io.gfile.GFile(f"{self._url}/{name}", "rb") as file:
            return bytes(file.read())

    def write(self, name: str, contents: Contents) -> None:
        with _as_os_error():
            if self._url.startswith("gs://"):
                self._check_bucket()
            else:
                tf.io.gfile.makedirs(self._url)
            with tempfile.NamedTemporaryFile(prefix="tf_syncdist-") as file:
                contents(file)
                file.flush()
                _upload(file.name, f"{self._url}/{name}")

    def rename(self, name: str, new_name: str) -> None:
        raise OSError(errno.ENOSYS, "not supported")

    def delete(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), _as_os_error():
            tf.io.gfile.remove(f"{self._url}/{name}")

    def delete_directory(self) -> None:
        """Does nothing: on an object store, a directory disappears with its last file."""

    def _check_bucket(self) -> None:
        """Fails at once for a missing bucket, to which TensorFlow retries uploads for minutes."""
        if self._has_bucket:
            return
        bucket = self._url.removeprefix("gs://").partition("/")[0]
        try:
            # Unlike a `stat` of the bucket, this needs only the permission to list objects.
            tf.io.gfile.glob(f"{self._url}/*.claim")
        except tf.errors.NotFoundError as error:
            raise OSError(errno.ENOENT, f"the bucket {bucket!r} does not exist") from error
        self._has_bucket = True
