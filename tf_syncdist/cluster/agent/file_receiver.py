"""The host's side of `--copy`: inspects existing files and writes new ones atomically."""

import contextlib
import os
import secrets
import stat
import time

from tf_syncdist.cluster.agent.protocol import ExistingFile, FileInfo, WriteFile

# Writing a file sets its ctime and mtime together. Copying sets the mtime back to the original's.
_SAME_TIME_SECONDS = 0.05

# An extended attribute that describes a file as it was received. Links, and all files of a file
# system without such attributes, count as the host's own.
_RECEIVED = "user.tf_syncdist.received"


def file_info(folder: str, path: str) -> FileInfo | None:
    """Describes a regular file or a symbolic link; returns `None` for other kinds of file.

    Raises:
        OSError: If the path cannot be inspected.
    """
    full_path = os.path.join(folder, path)
    found = os.lstat(full_path)
    if stat.S_ISLNK(found.st_mode):
        return FileInfo(path, 0, found.st_mtime_ns, 0, os.readlink(full_path))
    if stat.S_ISREG(found.st_mode):
        return FileInfo(path, found.st_size, found.st_mtime_ns, stat.S_IMODE(found.st_mode))
    return None


def existing_file(folder: str, path: str) -> ExistingFile | None:
    """Returns what exists at a path, or `None` if nothing does."""
    try:
        found = os.lstat(os.path.join(folder, path))
    except FileNotFoundError:
        return None
    except NotADirectoryError:
        # A file stands where the launcher has a directory.
        return ExistingFile(None)
    was_written_here = abs(found.st_ctime - found.st_mtime) < _SAME_TIME_SECONDS
    age_seconds = time.time() - found.st_mtime if was_written_here else None
    info = file_info(folder, path)
    return ExistingFile(info, age_seconds, info is not None and _is_as_received(folder, info))


def _is_as_received(folder: str, file: FileInfo) -> bool:
    try:
        received = os.getxattr(os.path.join(folder, file.path), _RECEIVED, follow_symlinks=False)
    except OSError:
        return False
    return received == _description(file)


def _description(file: FileInfo) -> bytes:
    # The path is included because `mv` and `cp -a` carry the attribute to another file.
    return os.fsencode(f"{file.size} {file.mtime_ns} {file.path}")


class FileReceiver:
    """Writes one file at a time under a temporary name, then renames it."""

    def __init__(self) -> None:
        self._temporary = ""

    def write(self, request: WriteFile) -> None:
        """Writes a chunk. After an error, the remaining chunks of the file are ignored."""
        try:
            self._write(request)
        except OSError as error:
            self.close()
            raise OSError(error.errno, error.strerror, request.file.path) from error

    def _write(self, request: WriteFile) -> None:
        file = request.file
        path = os.path.join(request.folder, file.path)
        if request.is_first:
            self.close()
            directory = os.path.dirname(path)
            os.makedirs(directory, exist_ok=True)
            # The name is unique because several hosts may share the directory.
            self._temporary = os.path.join(directory, f".tf_syncdist-{secrets.token_hex(8)}")
        if not self._temporary:
            return
        if file.link_target:
            os.symlink(file.link_target, self._temporary)
        else:
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
            with open(os.open(self._temporary, flags, 0o600), "ab") as output:
                output.write(request.data)
        if request.is_last:
            if not file.link_target:
                with contextlib.suppress(OSError):
                    os.setxattr(self._temporary, _RECEIVED, _description(file))
                os.chmod(self._temporary, file.mode)
            os.utime(self._temporary, ns=(file.mtime_ns, file.mtime_ns), follow_symlinks=False)
            os.replace(self._temporary, path)
            self._temporary = ""

    def close(self) -> None:
        """Removes the temporary file of an unfinished transfer."""
        if self._temporary:
            with contextlib.suppress(OSError):
                os.unlink(self._temporary)
            self._temporary = ""
