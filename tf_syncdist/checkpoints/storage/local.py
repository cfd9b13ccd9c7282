"""A directory on a local disk or a mount."""

import contextlib
import errno
import os

from tf_syncdist.checkpoints.storage.interface import Contents

# How mounts report that they do not implement `fsync`.
_NO_FSYNC = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
# The directory is gone, holds other files, or is a mount point, a link or not ours to delete.
_DIRECTORY_STAYS = (
    *(errno.ENOENT, errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY),
    *(errno.ENOTDIR, errno.EACCES, errno.EPERM, errno.EROFS),
)


class LocalStorage:
    """Implements `Storage` with system calls, whose errors are more precise than TensorFlow's."""

    can_rename = True

    def __init__(self, path: str) -> None:
        # The program may change its working directory during training.
        self._path = os.path.abspath(path)

    def names(self) -> list[str]:
        try:
            return os.listdir(self._path)
        except FileNotFoundError:
            return []

    def size(self, name: str) -> int:
        return os.stat(self._place(name)).st_size

    def modified(self, name: str) -> float:
        return os.stat(self._place(name)).st_mtime

    def read(self, name: str) -> bytes:
        with open(self._place(name), "rb") as file:
            return file.read()

    def write(self, name: str, contents: Contents) -> None:
        # With `exist_ok`, a failed `stat` of the directory would look like an existing file.
        with contextlib.suppress(FileExistsError):
            os.makedirs(self._path)
        try:
            with open(self._place(name), "xb", opener=_open_privately) as file:
                contents(file)
                file.flush()
                _fsync(file.fileno())
            self._sync_directory()
        except FileExistsError:
            raise
        except BaseException:
            # On a full disk, a partial file would take the space of the next one.
            with contextlib.suppress(OSError):
                self.delete(name)
            raise

    def rename(self, name: str, new_name: str) -> None:
        os.replace(self._place(name), self._place(new_name))
        self._sync_directory()

    def delete(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.remove(self._place(name))

    def delete_directory(self) -> None:
        try:
            os.rmdir(self._path)
        except OSError as error:
            if error.errno not in _DIRECTORY_STAYS:
                raise

    def _place(self, name: str) -> str:
        return os.path.join(self._path, name)

    def _sync_directory(self) -> None:
        descriptor = os.open(self._path, os.O_RDONLY)
        try:
            _fsync(descriptor)
        finally:
            os.close(descriptor)


def _open_privately(path: str, flags: int) -> int:
    return os.open(path, flags, mode=0o600)


def _fsync(descriptor: int) -> None:
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_FSYNC:
            raise
