"""Shows the other processes on this host which job is using a backup directory.

Each worker holds a shared lock on one byte of the directory, whose offset encodes its job and its
process ID. The kernel releases the lock however the process ends, so unlike a file, it cannot be
mistaken for a running job after a kill. Other hosts may not see it; `JobBackups` notices their
jobs by the checkpoints that they write.
"""

import contextlib
import os
import secrets
import struct
import sys
import threading
import time
from collections.abc import Callable

from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.storage import locations
from tf_syncdist.checkpoints.storage.patience import Patience, StorageLimits

# Locks of an open file description, whose names conda's builds of Python lack. A classic lock
# would be lost whenever the process lists the directory.
_F_OFD_GETLK, _F_OFD_SETLK = 36, 37
_F_RDLCK, _F_WRLCK, _F_UNLCK = range(3)
# `struct flock`: type, origin, offset, length (0 for no end), process ID.
_FLOCK = struct.Struct("hhqqi4x")
_MAX_PIDS, _MAX_JOBS = 2**22, 2**40
# Processes in different containers may have the same process ID.
_RANDOM_ID = secrets.randbelow(_MAX_JOBS)

_descriptors: set[int] = set()


def _close_inherited() -> None:
    """Keeps a data loader that outlives a killed worker from holding its locks."""
    while _descriptors:
        os.close(_descriptors.pop())


if sys.platform == "linux":
    os.register_at_fork(after_in_child=_close_inherited)


class DirectoryLock:
    """One process's lock. It does nothing for a URL, or where the system has no such locks.

    Args:
        directory: The directory.
        job: A number that only the workers of this job have; `None` for a single process.
    """

    def __init__(self, directory: BackupDirectory, job: int | None) -> None:
        self._path, self._location = directory.path, directory.location
        self._is_supported = sys.platform == "linux" and not locations.is_url(self._location)
        job = _RANDOM_ID + os.getpid() if job is None else job
        self._first_offset = (1 + job % _MAX_JOBS) * _MAX_PIDS
        self._descriptor: int | None = None
        # The thread that writes checkpoints calls `hold`.
        self._replacing = threading.Lock()
        self._call = Patience(StorageLimits(pauses=()), lambda _: None).call

    def acquire(self, seconds: float, warn: Callable[[str], None]) -> str:
        """Waits until no other job uses the directory; returns an error message if one still does.

        A job that was requeued may start while its predecessor is saving after SIGTERM.
        """
        deadline = time.monotonic() + seconds
        if pid := self.try_to_acquire():
            warn(
                f"another job (process {pid}) is using the backup directory {self._path}; waiting "
                f"up to {seconds:g} s for it to end"
            )
        while pid and time.monotonic() < deadline:
            # Two jobs that start together must not keep yielding to each other.
            time.sleep(secrets.SystemRandom().uniform(0.1, 0.5))
            pid = self.try_to_acquire()
        if not pid:
            return ""
        return (
            f"Another job is already running with the backup directory {self._path} (process "
            f"{pid}). Training has not started, because the jobs would delete each other's "
            "backups. Stop that job, or give this one its own directory."
        )

    def hold(self) -> None:
        """Locks the directory if it exists, whether or not another job does."""
        if self._is_supported:
            # The search for checkpoints reports a directory that is inaccessible.
            with contextlib.suppress(OSError):
                self._call(self._lock)

    def release(self) -> None:
        self._replace_descriptor(None)

    def try_to_acquire(self) -> int:
        """Returns the process ID of a worker of another job; 0 if there is none."""
        if self._is_supported:
            with contextlib.suppress(OSError):
                return self._call(self._lock_unless_used)
        return 0

    def _lock_unless_used(self) -> int:
        os.makedirs(self._location, exist_ok=True)
        # Locking comes first, so that of two simultaneous jobs at least one sees the other.
        descriptor = self._lock()
        for start, length in (0, self._first_offset), (self._first_offset + _MAX_PIDS, 0):
            kind, offset = _fcntl(descriptor, _F_OFD_GETLK, _F_WRLCK, start, length)
            if kind != _F_UNLCK and (pid := offset % _MAX_PIDS):
                self.release()
                return pid
        return 0

    def _lock(self) -> int:
        # The directory may have been deleted and created again since the last call.
        descriptor = os.open(self._location, os.O_RDONLY | os.O_DIRECTORY)
        _descriptors.add(descriptor)
        try:
            _fcntl(descriptor, _F_OFD_SETLK, _F_RDLCK, self._first_offset + os.getpid(), 1)
        finally:
            self._replace_descriptor(descriptor)
        return descriptor

    def _replace_descriptor(self, descriptor: int | None) -> None:
        with self._replacing:
            previous, self._descriptor = self._descriptor, descriptor
        if previous is not None and previous in _descriptors:
            _descriptors.remove(previous)
            os.close(previous)


def _fcntl(descriptor: int, command: int, kind: int, start: int, length: int) -> tuple[int, int]:
    """Returns the type and the offset of the lock with which the kernel answers."""
    # Windows has no such module.
    import fcntl

    answer = fcntl.fcntl(descriptor, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
    kind, _, offset, _, _ = _FLOCK.unpack(answer)
    return kind, offset
