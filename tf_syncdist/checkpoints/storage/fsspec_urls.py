"""A directory behind a URL that the optional package fsspec handles, such as s3:// or az://."""

import contextlib
import errno
import posixpath
from collections.abc import Iterator
from typing import Any

from tf_syncdist.checkpoints.storage.interface import Contents
from tf_syncdist.checkpoints.storage.redaction import without_password

# The HTTP statuses for which a retry is useless.
_ERRNOS = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT}


def why_unavailable(scheme: str) -> str:
    """Returns why fsspec cannot handle a URL scheme, or "" if it can."""
    try:
        import fsspec

        fsspec.get_filesystem_class(scheme)
    except (ImportError, ValueError) as error:
        return str(error)
    return ""


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if without_password(str(error)) == str(error):
            raise
        number = errno.ENOENT if isinstance(error, FileNotFoundError) else error.errno
        raise OSError(number, without_password(str(error))) from None
    except Exception as error:
        # Each client library has exceptions of its own.
        text = f"{type(error).__name__}: {error}"
        shown = without_password(text)
        raise OSError(_errno_of(error), shown) from (error if shown == text else None)


def _errno_of(error: Exception) -> int:
    """Classifies an error by its HTTP status. adlfs wraps Azure's errors in a `RuntimeError`."""
    if isinstance(error, NotImplementedError):
        return errno.ENOSYS
    statuses = (getattr(each, "status_code", None) for each in (error, error.__cause__))
    return next((_ERRNOS[status] for status in statuses if status in _ERRNOS), errno.EIO)


class FsspecStorage:
    """Implements `Storage` with fsspec. Credentials come from the client library's environment."""

    # On an object store, a rename copies the object.
    can_rename = False

    def __init__(self, url: str) -> None:
        self._url = url
        self._idle_connection: tuple[Any, str] | None = None

    def names(self) -> list[str]:
        with self._connected() as (system, path):
            try:
                found = system.ls(path, detail=False)
            except FileNotFoundError:
                return []
        return [posixpath.basename(entry.rstrip("/")) for entry in found]

    def size(self, name: str) -> int:
        with self._connected() as (system, path):
            return int(system.size(f"{path}/{name}"))

    def modified(self, name: str) -> float:
        with self._connected() as (system, path):
            return float(system.modified(f"{path}/{name}").timestamp())

    def read(self, name: str) -> bytes:
        with self._connected() as (system, path):
            return bytes(system.cat_file(f"{path}/{name}"))

    def write(self, name: str, contents: Contents) -> None:
        with self._connected() as (system, path):
            # Only a file server has absolute paths. On an object store, `makedirs` is needless,
            # and would create a misspelled bucket.
            if path.startswith("/"):
                system.makedirs(path, exist_ok=True)
            with system.open(f"{path}/{name}", "wb") as file:
                contents(file)

    def rename(self, name: str, new_name: str) -> None:
        raise OSError(errno.ENOSYS, "not supported")

    def delete(self, name: str) -> None:
        with self._connected() as (system, path), contextlib.suppress(FileNotFoundError):
            system.rm_file(f"{path}/{name}")

    def delete_directory(self) -> None:
        """Does nothing: on an object store, a directory disappears with its last file."""

    @contextlib.contextmanager
    def _connected(self) -> Iterator[tuple[Any, str]]:
        """Yields the file system and the directory's path on it."""
        import fsspec

        # Some clients never reconnect, so a connection is reused only after a successful call.
        connection, self._idle_connection = self._idle_connection, None
        with _as_os_error():
            system, path = connection or fsspec.core.url_to_fs(self._url, skip_instance_cache=True)
            # Other workers change the directory too.
            system.invalidate_cache()
            yield system, path.rstrip("/")
        self._idle_connection = system, path
