"""Finds the launcher of a log directory, and keeps a running launcher's files in place.

No single sign of a running launcher works everywhere. Its socket is reachable only on its host, and
some shared file systems have no locks, or locks that only one host sees. So the launcher also
updates the modification time of its record, as a heartbeat.
"""

import contextlib
import fcntl
import hashlib
import os
import socket
import sys
import threading
import time
from pathlib import Path

from tf_syncdist.cluster import private_socket
from tf_syncdist.cluster.launcher.log_file import RESTORE_DELAY_SECONDS, is_at, open_private
from tf_syncdist.cluster.unattended.job_record import (
    RECORD_NAME,
    JobRecord,
    RecordFile,
    read_record,
)

# Not the record itself, because no other process can read a locked file on an SMB mount.
LOCK_NAME = "tf_syncdist.lock"

_HEARTBEAT_SECONDS = 1.0
# Network file systems may show an old modification time for 20 s.
_HEARTBEAT_TIMEOUT_SECONDS = 30.0
# A heartbeat that looks expired is still watched for this long, because the clocks may differ.
_MIN_WATCH_SECONDS = 5.0
_POLL_SECONDS = 0.2
_CONNECT_SECONDS = 2.0
# A reader holds the lock for a moment, and an exiting launcher a little longer.
_LOCK_RETRIES, _LOCK_RETRY_SECONDS = 20, 0.05


class DirectoryInUseError(Exception):
    """Another launcher runs in the log directory. `record` is its record, if that is readable."""

    def __init__(self, record: JobRecord | None) -> None:
        super().__init__()
        self.record = record


def find_record(directory: Path) -> JobRecord | None:
    """Returns the latest launch; `None` if its record is damaged.

    Raises:
        FileNotFoundError: If no job was launched in the directory.
    """
    if not (directory / RECORD_NAME).exists():
        # A launcher whose record was just deleted restores it, and then closes the connection.
        name = _restore_socket_name(directory)
        with contextlib.suppress(OSError), private_socket.connect(name, _CONNECT_SECONDS) as peer:
            peer.recv(1)
    return read_record(directory)


def is_listening(record: JobRecord) -> bool:
    """Returns whether the launcher is running on this host, or is suspended there."""
    try:
        private_socket.connect(record.socket_name, _CONNECT_SECONDS).close()
    except ConnectionRefusedError:
        return False
    except BlockingIOError, TimeoutError:
        pass  # The backlog of a suspended launcher is full.
    return True


def is_locked(directory: Path) -> bool:
    """Returns whether this host sees the lock of a launcher."""
    try:
        with open(open_private(directory / LOCK_NAME, os.O_RDONLY), "rb") as file:
            return not _try_lock(file.fileno(), fcntl.LOCK_SH)
    except FileNotFoundError:
        return False


def is_running(directory: Path, record: JobRecord) -> bool:
    """Returns whether a launch is still running; may wait for a heartbeat from another host."""
    if record.status is not None:
        return False
    if is_listening(record) or is_locked(directory):
        return True
    return not record.is_of_this_host and _wait_for_heartbeat(directory)


def last_heartbeat(directory: Path) -> float:
    """Returns when the launcher last updated its record."""
    # NFS refreshes the attributes of a file when it is opened.
    with contextlib.closing(RecordFile(directory)) as file:
        return os.fstat(file.fd).st_mtime


def _wait_for_heartbeat(directory: Path) -> bool:
    first = last_heartbeat(directory)
    age = max(0.0, time.time() - first)
    deadline = time.monotonic() + max(_MIN_WATCH_SECONDS, _HEARTBEAT_TIMEOUT_SECONDS - age)
    while time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        # The script may be clearing the directory.
        with contextlib.suppress(FileNotFoundError):
            if last_heartbeat(directory) != first:
                return True
    return False


def _try_lock(fd: int, mode: int) -> bool:
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        pass  # Some cluster file systems have no locks.
    return True


def _restore_socket_name(directory: Path) -> str:
    digest = hashlib.sha256(os.fsencode(os.path.realpath(directory))).hexdigest()
    return f"tf_syncdist-{os.geteuid()}-{digest}"


class DirectoryClaim:
    """A launcher's lock and record, which it restores if the script or the user removes them.

    The launcher must already listen on the socket that `record` names.

    Raises:
        DirectoryInUseError: If another launcher runs in the directory.
    """

    def __init__(self, directory: Path, record: JobRecord) -> None:
        self._directory = directory
        self._record = record
        self._mutex = threading.Lock()
        self._closed = threading.Event()
        self._lock_fd: int | None = None
        # The current record is the last one. A directory that was moved has the one before.
        self._files: list[RecordFile] = []
        with contextlib.suppress(FileNotFoundError):
            previous = find_record(directory)
            if previous and previous.status is None and not previous.is_of_this_host:
                notice = f"checking whether the previous job is still running on {previous.host!r}"
                print(f"[launcher] {notice}", file=sys.stderr, flush=True)
        self._claim()
        # A container that shares the host's network may use the same path for another directory.
        # Without this socket, the record is only restored after a delay.
        with contextlib.suppress(OSError):
            private_socket.PrivateListener(_restore_socket_name(directory), self._on_request)
        threading.Thread(target=self._keep, name="launcher-record", daemon=True).start()

    def close(self) -> None:
        """Writes the record with its outcome. The lock lasts until the process exits."""
        self._closed.set()
        self._restore()
        with self._mutex:
            for file in self._files:
                # A failed disk must not change the exit status.
                with contextlib.suppress(OSError):
                    if self._is_own(file.read()):
                        file.write(self._record)

    def _keep(self) -> None:
        while not self._closed.wait(_HEARTBEAT_SECONDS):
            with self._mutex, contextlib.suppress(OSError):
                if self._is_intact():
                    os.utime(self._files[-1].fd)
                    continue
            if not self._closed.wait(RESTORE_DELAY_SECONDS):
                self._restore()

    def _on_request(self, connection: socket.socket) -> None:
        self._restore()

    def _restore(self) -> None:
        with self._mutex, contextlib.suppress(OSError, DirectoryInUseError):
            if not self._is_intact():
                self._claim()

    def _is_own(self, record: JobRecord | None) -> bool:
        return record is not None and record.socket_name == self._record.socket_name

    def _holds_lock(self) -> bool:
        return self._lock_fd is not None and is_at(self._lock_fd, self._directory / LOCK_NAME)

    def _is_intact(self) -> bool:
        file = self._files[-1]
        is_in_place = self._holds_lock() and is_at(file.fd, self._directory / RECORD_NAME)
        return is_in_place and self._is_own(file.read())

    def _claim(self) -> None:
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        other = None
        with contextlib.suppress(FileNotFoundError):
            other = read_record(self._directory)
            if other and not self._is_own(other) and self._is_rival(other):
                raise DirectoryInUseError(other)
        if not (self._holds_lock() or self._take_lock()):
            raise DirectoryInUseError(other)
        with contextlib.ExitStack() as on_failure:
            file = RecordFile(self._directory, writable=True)
            on_failure.callback(file.close)
            file.write(self._record)
            on_failure.pop_all()
        self._files.append(file)
        while len(self._files) > 2:
            self._files.pop(0).close()

    def _is_rival(self, other: JobRecord) -> bool:
        # A running launcher yields to any unfinished record from another host, without waiting.
        if self._files and other.status is None:
            return is_listening(other) or not other.is_of_this_host
        return is_running(self._directory, other)

    def _take_lock(self) -> bool:
        fd = open_private(self._directory / LOCK_NAME, os.O_RDWR | os.O_CREAT)
        for _ in range(_LOCK_RETRIES):
            if _try_lock(fd, fcntl.LOCK_EX):
                previous, self._lock_fd = self._lock_fd, fd
                if previous is not None:
                    os.close(previous)
                return True
            time.sleep(_LOCK_RETRY_SECONDS)
        os.close(fd)
        return False
