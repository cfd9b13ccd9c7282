"""A copy-on-write view of the file system, which the processes of one run share.

Files that the script writes go to the same path below a scratch folder (the *upper* tree), and a
deletion leaves a tombstone there that hides the real (*lower*) file or directory. The kernel's
overlayfs does the same, but containers and several distributions do not let users mount it.

This module only translates paths. `python_hooks.py` and `native_hooks.py` route calls through it.
"""

import contextlib
import errno
import hashlib
import os
import shutil
import tempfile
from collections.abc import Sequence

# Devices, and the kernel's views through which workers share memory.
SYSTEM_FOLDERS = ("/dev", "/proc", "/sys")
_MAX_LINKS = 40


class FileOverlay:
    """Translates the script's paths, and performs the changes that need more than another path.

    Args:
        folder: Holds the written files and the tombstones. It has no symbolic links.
        exempt: Folders in which the script reads and writes directly.
    """

    def __init__(self, folder: str, exempt: Sequence[str] = ()) -> None:
        self._folder = folder
        self._upper = os.path.join(folder, "written")
        self._tombstones = os.path.join(folder, "deleted")
        self._exempt = tuple(f"{path}/" for path in (*SYSTEM_FOLDERS, folder, *exempt))
        os.makedirs(self._upper, exist_ok=True)

    def for_reading(self, path: str, follow: bool = True) -> str:
        """Returns where the current content of `path` is; `path` itself if it is unchanged."""
        resolved = self.resolve(path, follow)
        place = self._place(resolved)
        if place != resolved and os.path.isdir(place) and self._shows_lower(resolved):
            # The upper directory may be only the parent of a written file. Native code that gets
            # it, for example as the working directory, would miss all other files.
            place = resolved if os.path.isdir(resolved) else place
        if place != resolved:
            return place
        is_direct = not path or resolved == os.path.abspath(path) or self._is_exempt(resolved)
        return path if is_direct and ".." not in path else resolved

    def for_writing(self, path: str, keep: bool = True, follow: bool = True) -> str:
        """Returns where to write `path`. With `keep`, that file has the current content."""
        resolved = self.resolve(path, follow)
        if self._is_exempt(resolved):
            return resolved
        if not path or not os.path.isdir(self._place(os.path.dirname(resolved))):
            raise _error(errno.ENOENT, path)
        upper = self._upper + resolved
        os.makedirs(os.path.dirname(upper), exist_ok=True)
        if self._place(resolved) == upper or not os.path.lexists(resolved):
            return upper
        if os.path.islink(resolved):
            with contextlib.suppress(FileExistsError):
                os.symlink(os.readlink(resolved), upper)
        elif os.path.isdir(resolved):
            os.makedirs(upper, exist_ok=True)
        elif not os.path.isfile(resolved):
            return resolved  # A pipe or a socket has no content to protect.
        elif keep:
            self._copy_up(resolved, upper)
        return upper

    def is_changed(self, path: str) -> bool:
        """Returns whether `path`, or anything below it, has been written or deleted."""
        resolved = self.resolve(path)
        return self._place(resolved) != resolved

    def listdir(self, path: str) -> list[str]:
        resolved = self.resolve(path)
        names = set(os.listdir(self._place(resolved)))
        if self._shows_lower(resolved) and os.path.isdir(resolved):
            lower = os.listdir(resolved)
            names.update(n for n in lower if self._shows_lower(os.path.join(resolved, n)))
        return sorted(names)

    def makedirs(self, path: str) -> None:
        """Creates a directory and its parents, unless they exist."""
        resolved = self.resolve(path)
        if not os.path.isdir(self._place(resolved)):
            self.makedirs(os.path.dirname(resolved))
            os.makedirs(self.for_writing(resolved), exist_ok=True)

    def remove(self, path: str) -> None:
        resolved, place = self._existing(path)
        if _is_real_directory(place):
            raise _error(errno.EISDIR, path)
        self._bury(resolved)
        if place != resolved or self._is_exempt(resolved):
            os.remove(place)

    def rmdir(self, path: str) -> None:
        resolved, place = self._existing(path)
        if not _is_real_directory(place):
            raise _error(errno.ENOTDIR, path)
        if self.listdir(resolved):
            raise _error(errno.ENOTEMPTY, path)
        self._bury(resolved)
        if place != resolved or self._is_exempt(resolved):
            os.rmdir(place)

    def remove_tree(self, path: str) -> None:
        """Deletes a file, or a directory with its content."""
        resolved, place = self._existing(path)
        if not _is_real_directory(place):
            self.remove(path)
            return
        self._bury(resolved)
        if place != resolved or self._is_exempt(resolved):
            shutil.rmtree(place)

    def rename(self, source: str, target: str) -> None:
        resolved, place = self._existing(source)
        destination = self.resolve(target, follow=False)
        if resolved == destination:
            return
        replaces_directory = _is_real_directory(self._place(destination))
        if replaces_directory and _is_real_directory(place) and self.listdir(destination):
            raise _error(errno.ENOTEMPTY, target)
        os.replace(self.copy_up_tree(resolved), self.for_writing(target, keep=False, follow=False))
        self._bury(resolved)
        if replaces_directory:
            self._bury(destination)

    def copy_up_tree(self, path: str) -> str:
        """Copies all that is still lower at or below `path`, and returns the upper path."""
        upper = self.for_writing(path, follow=False)
        if _is_real_directory(upper) and not self._is_exempt(self.resolve(path)):
            for name in self.listdir(path):
                self.copy_up_tree(os.path.join(path, name))
        return upper

    def resolve(self, path: str, follow: bool = True) -> str:
        """Returns the absolute path without symbolic links, as the script sees the file system."""
        absolute = path if os.path.isabs(path) else os.path.join(os.getcwd(), path)
        pending = self.logical(absolute).rstrip("/").split("/")[::-1]
        current, links = "/", 0
        while pending:
            candidate = os.path.normpath(os.path.join(current, pending.pop()))
            # Links in /proc need not name a path. Those in other exempt folders may lead outside.
            if candidate in SYSTEM_FOLDERS and ".." not in pending:
                return os.path.join(candidate, *pending[::-1])
            place = self._place(candidate)
            if not ((follow or pending) and os.path.islink(place)):
                current = candidate
                continue
            links += 1
            if links > _MAX_LINKS:
                raise _error(errno.ELOOP, path)
            target = self.logical(os.readlink(place))
            pending += target.split("/")[::-1]
            current = "/" if os.path.isabs(target) else current
        return current

    def logical(self, path: str) -> str:
        """Returns the script's name for an upper path, which it may know from `file.name`."""
        if f"{path}/".startswith(f"{self._upper}/"):
            return path.removeprefix(self._upper) or "/"
        return path

    def _is_exempt(self, resolved: str) -> bool:
        return f"{resolved}/".startswith(self._exempt)

    def _place(self, resolved: str) -> str:
        """Returns the upper path if it exists or the lower one is deleted; else the lower path."""
        if self._is_exempt(resolved):
            return resolved
        upper = self._upper + resolved
        return upper if os.path.lexists(upper) or not self._shows_lower(resolved) else resolved

    def _existing(self, path: str) -> tuple[str, str]:
        resolved = self.resolve(path, follow=False)
        place = self._place(resolved)
        if not path or not os.path.lexists(place):
            raise _error(errno.ENOENT, path)
        return resolved, place

    def _shows_lower(self, resolved: str) -> bool:
        if not os.path.isdir(self._tombstones):
            return True
        while resolved != "/":
            if os.path.exists(self._tombstone(resolved)):
                return False
            resolved = os.path.dirname(resolved)
        return True

    def _tombstone(self, resolved: str) -> str:
        return os.path.join(self._tombstones, hashlib.sha256(os.fsencode(resolved)).hexdigest())

    def _bury(self, resolved: str) -> None:
        """Hides a lower file or directory permanently; a new one of that name starts empty."""
        if self._is_exempt(resolved) or not os.path.lexists(resolved):
            return
        if self._shows_lower(resolved):
            # `is_changed` recognizes the parent by its upper directory.
            os.makedirs(self._upper + os.path.dirname(resolved), exist_ok=True)
            os.makedirs(self._tombstone(resolved), exist_ok=True)

    def _copy_up(self, lower: str, upper: str) -> None:
        # Another worker must neither see half of the copy nor lose what it has written since.
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:
            copy = shutil.copy2(lower, folder)
            with contextlib.suppress(FileExistsError):
                os.link(copy, upper)


def _is_real_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
