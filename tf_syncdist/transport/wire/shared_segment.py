"""Memory that two processes of one machine share.

A segment is a `memfd`: it has no name, so nothing is left behind however its processes end. It
cannot be shrunk, so that no process can make another one fault, and only its creator can write.
The other process opens it through /proc, which takes the same user and process namespace.
"""

import contextlib
import mmap
import os
import secrets

import numpy as np

from tf_syncdist.cluster import unnamed_files
from tf_syncdist.cluster.limits import available_bytes
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_TOKEN_BYTES = 16
# A page, so that blocks in a segment stay aligned.
_HEAD_BYTES = 4096
# With these, what is in memory stays there: the file is not cut, and no hole is made in it.
_KEEP_SEALS = unnamed_files.SEAL_SHRINK | unnamed_files.SEAL_FUTURE_WRITE
_NAME = "tf_syncdist"

# What Linux says of a page in /proc/self/pagemap.
_IS_THERE, _IS_OF_FILE = np.uint64(3 << 62), np.uint64(1 << 61)


class SegmentError(RuntimeError):
    """Shared memory cannot be had."""


class Segment:
    """Memory of a given size: created by one process, and read by those that open it.

    Use `create` or `open`.

    Attributes:
        offer: What another process needs to open it.
        data: The bytes as an array of uint8; writable for the creator.
        own: The same as this process can change it for itself, if it was opened for that.
            TensorFlow computes in place where nothing else uses a tensor, also if that is a part of
            one that it was given. A page that is changed becomes a copy of this process, and does
            not show any more what the creator writes.
    """

    def __init__(self, fd: int, mapping: mmap.mmap, offer: pb.Segment) -> None:
        self.offer = offer
        self.own: Segment | None = None
        self.data = np.frombuffer(mapping, np.uint8, offer.size, _HEAD_BYTES)
        self._mapping: mmap.mmap | None = mapping
        self._fd = fd

    @classmethod
    def create(cls, size: int, number: int = 0) -> Segment:
        """Makes a segment that is offered by a number; all of its memory is taken at once.

        Raises:
            SegmentError: If that much memory, or such memory at all, cannot be had.
        """
        # Asking for more than there is would make the system end processes, this one or others.
        available = available_bytes()
        if available is not None and size > available // 2:
            raise SegmentError(
                f"{size} bytes of shared memory cannot be allocated (more than half of the "
                f"{available} bytes that are available)"
            )
        fd = -1
        try:
            fd = unnamed_files.create_memfd(_NAME)
            # Without this a machine without memory would answer a write by a fatal signal.
            os.posix_fallocate(fd, 0, _HEAD_BYTES + size)
            mapping = mmap.mmap(fd, _HEAD_BYTES + size)
            token = secrets.token_bytes(_TOKEN_BYTES)
            mapping[:_TOKEN_BYTES] = token
            unnamed_files.add_seals(
                fd, _KEEP_SEALS | unnamed_files.SEAL_GROW | unnamed_files.SEAL_SEAL
            )
        except OSError as e:
            if fd >= 0:
                os.close(fd)
            raise SegmentError(f"{size} bytes of shared memory cannot be allocated ({e})") from e
        offer = pb.Segment(id=number, pid=os.getpid(), fd=fd, size=size, token=token)
        return cls(fd, mapping, offer)

    @classmethod
    def open(cls, offer: pb.Segment, may_change: bool = False) -> Segment:
        """Opens another process' segment to read it, and perhaps to change it for itself.

        Nothing is believed of what its creator says.

        Raises:
            SegmentError: If it is not there, or not as it must be.
        """
        try:
            # Without waiting: what is taken for a segment may be a pipe.
            flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY
            fd = os.open(f"/proc/{offer.pid}/fd/{offer.fd}", flags)
        except OSError as e:
            raise SegmentError(f"process {offer.pid}'s shared memory cannot be opened ({e})") from e
        try:
            seals = unnamed_files.seals_of(fd)
            if seals & _KEEP_SEALS != _KEEP_SEALS:
                raise SegmentError(
                    f"process {offer.pid}'s shared memory is not sealed, so it could be shrunk"
                )
            # Where there are holes, reading takes memory, and ends the reader if there is none.
            status = os.fstat(fd)
            if min(status.st_size, status.st_blocks * 512) < _HEAD_BYTES + offer.size:
                raise SegmentError(
                    f"process {offer.pid}'s shared memory is smaller than its declared size"
                )
            mapping = mmap.mmap(fd, _HEAD_BYTES + offer.size, prot=mmap.PROT_READ)
            found = cls(-1, mapping, offer)
            # With larger pages, blocks would share some.
            if may_change and mmap.PAGESIZE == _HEAD_BYTES:
                with contextlib.suppress(OSError):
                    private = mmap.mmap(fd, _HEAD_BYTES + offer.size, flags=mmap.MAP_PRIVATE)
                    found.own = cls(-1, private, offer)
        except (OSError, ValueError, OverflowError) as e:
            raise SegmentError(f"process {offer.pid}'s shared memory cannot be read ({e})") from e
        finally:
            os.close(fd)
        if not secrets.compare_digest(mapping[:_TOKEN_BYTES], offer.token):
            raise SegmentError(
                f"process {offer.pid}'s shared memory is not the offered segment (token mismatch)"
            )
        return found

    def close(self) -> None:
        """Lets nobody else open it. The memory itself goes with the last array that uses it."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        self.data, self._mapping = np.empty(0, np.uint8), None

    def renew(self, start: int, nbytes: int) -> None:
        """Forgets what this process has changed in the pages from byte `start` on.

        Nothing may use them any more, and so many bytes of them are going to be used.
        """
        # Measured for 100 MB: it takes 1 ms to look, and 25 ms more to read what was forgotten.
        if self._mapping is not None and nbytes and self._has_changed(start, nbytes):
            self._mapping.madvise(mmap.MADV_DONTNEED, _HEAD_BYTES + start, nbytes)

    def _has_changed(self, start: int, nbytes: int) -> bool:
        first = (self.data.ctypes.data + start) // mmap.PAGESIZE
        count = -(-nbytes // mmap.PAGESIZE)
        try:
            with open("/proc/self/pagemap", "rb", buffering=0) as file:
                found = os.pread(file.fileno(), 8 * count, 8 * first)
        except OSError:
            return True
        pages = np.frombuffer(found, np.uint64)
        # A page that is there and of no file is a copy.
        is_copy = ((pages & _IS_THERE) != 0) & ((pages & _IS_OF_FILE) == 0)
        return len(pages) < count or bool(is_copy.any())


def host_id() -> str:
    """Returns what is the same for processes that can share memory, "" if nothing can be said."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            boot = file.read().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')} {os.getuid()}"
    except OSError:
        return ""
