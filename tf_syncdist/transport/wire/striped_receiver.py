"""The receiving end of a striped stream; see `striped_socket.py`."""

import functools
import math
import select
import socket
import time
from collections.abc import Callable, Sequence

from tf_syncdist.transport.wire import message_socket
from tf_syncdist.transport.wire.frame_reader import FrameReader, skip
from tf_syncdist.transport.wire.helper_threads import between
from tf_syncdist.transport.wire.message_socket import MessageSocket
from tf_syncdist.transport.wire.messages import WireError
from tf_syncdist.transport.wire.striped_socket import FILLER, HEADER, POLL_SECONDS, StripedSocket

# How much is read together with the header of a frame; a payload's part of it is copied.
_READ_AHEAD_BYTES = 2**14


class StripedReceiver(StripedSocket, FrameReader):
    """Reads chunks directly into their destination, so early ones wait in the kernel's buffers."""

    _SENDS = False

    def __init__(
        self,
        first: MessageSocket,
        on_wanted: Callable[[StripedSocket, int], None] = lambda striped, wanted: None,
    ) -> None:
        StripedSocket.__init__(self, first, on_wanted)
        FrameReader.__init__(self)
        # The chunks whose headers have arrived, by number, in the form of the next line.
        self._arrived: dict[int, tuple[MessageSocket, int, bool]] = {}
        # The chunk that is being read: its connection, its remaining bytes, and whether the next
        # one is being written at the same time.
        self._current, self._remaining, self._is_followed = first, 0, False
        # The connections from which helper threads are reading.
        self._delegated: set[MessageSocket] = set()
        self._ended: set[MessageSocket] = set()
        self._error: OSError | None = None
        self._overdue_at = math.inf

    def wait(self, seconds: float) -> bool:
        """Waits until there is something to receive; returns whether there is."""
        return self._start < self._end or self._await_chunk(seconds)

    def _receive(
        self, views: Sequence[memoryview], flags: int = 0, is_between: bool = False
    ) -> int:
        if not self._next_chunk(is_between):
            return 0
        if flags & socket.MSG_WAITALL and self._is_followed:
            if sum(map(len, views)) > self._remaining:
                return self._receive_in_parallel(list(views))
        limit = self._remaining if flags & socket.MSG_WAITALL else _READ_AHEAD_BYTES
        filled = between(views, 0, min(limit, self._remaining))
        self._current.read_into(filled)
        count = sum(map(len, filled))
        self._remaining -= count
        self._read_buffered_header(self._current)
        return count

    def _receive_in_parallel(self, views: list[memoryview]) -> int:
        """Reads the chunks that are being written at the same time, each on its own thread."""
        total = 0
        with self._helpers.batch(on_error=self.close) as start:
            while True:
                filled = between(views, 0, self._remaining)
                start(functools.partial(self._current.read_into, filled))
                self._delegated.add(self._current)
                count = sum(map(len, filled))
                self._remaining -= count
                total += count
                skip(views, count)
                if not (views and self._is_followed):
                    break
                self._next_chunk(is_between=False)
        while self._delegated:
            self._read_buffered_header(self._delegated.pop())
        return total

    def _read_buffered_header(self, connected: MessageSocket) -> None:
        """After a chunk, reads a header that is in this process, where polling cannot see it."""
        is_in_chunk = connected is self._current and self._remaining
        if not is_in_chunk and connected.has_buffered:
            self._read_header(connected)

    def _next_chunk(self, is_between: bool) -> bool:
        """Waits for bytes of a chunk; returns `False` if the stream has ended between messages."""
        while not self._await_chunk(POLL_SECONDS):
            if not is_between:
                self._start_deadline()
        if not (self._remaining or is_between):
            raise ConnectionResetError("the connection closed in the middle of a message")
        return self._remaining > 0

    def _await_chunk(self, seconds: float) -> bool:
        """Returns whether the next chunk or the end of the stream has arrived in time."""
        deadline = time.monotonic() + seconds
        while not self._remaining:
            if self._number in self._arrived:
                self._current, self._remaining, self._is_followed = self._arrived.pop(self._number)
                self._number, self._overdue_at = self._number + 1, math.inf
                break
            busy = self._ended.union(self._delegated, (one for one, *_ in self._arrived.values()))
            silent = [one for one in self._connections if one not in busy]
            if self._error is not None:
                raise self._error
            if not silent:
                if self._arrived:
                    raise ConnectionResetError("one of the stream's connections has lost data")
                break
            if busy:
                # A later chunk, or the end of a connection, proves that more has been sent.
                self._start_deadline()
            readable = self._poll(silent, select.POLLIN, max(0.0, deadline - time.monotonic()))
            for connected in readable:
                self._read_header(connected)
            if not readable:
                if time.monotonic() > self._overdue_at:
                    raise TimeoutError(
                        "one of the stream's connections delivered nothing for "
                        f"{message_socket.STALL_SECONDS} s"
                    )
                return False
        return True

    def _start_deadline(self) -> None:
        self._overdue_at = min(self._overdue_at, time.monotonic() + message_socket.STALL_SECONDS)

    def _read_header(self, connected: MessageSocket) -> None:
        try:
            header = connected.read(HEADER.size)
            # Polling would not notice the bytes that have been read together with a filler.
            while header == FILLER and connected.has_buffered:
                header = connected.read(HEADER.size)
        except OSError as error:
            # The chunks that have arrived in order are still delivered.
            header, self._error = None, error
        if header is None:
            self._ended.add(connected)
            return
        if header == FILLER:
            return
        number, nbytes, wanted, is_followed = HEADER.unpack(header)
        if number < self._number or number in self._arrived or not nbytes:
            raise WireError(
                f"Expected a new, non-empty chunk with a number of at least {self._number}. "
                f"Received: chunk {number} with {nbytes} bytes."
            )
        self._arrived[number] = connected, nbytes, is_followed
        self._want(wanted)
