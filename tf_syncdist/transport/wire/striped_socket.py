"""One ordered byte stream on several TCP connections, where a single one cannot fill the path.

The sender cuts the stream into numbered chunks (`striped_sender.py`), and the receiver reads them
in order (`striped_receiver.py`). If any connection breaks, the whole stream does. On a short
path, helper threads write and read the chunks of a large message at the same time.
"""

import contextlib
import select
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import ClassVar

from tf_syncdist.transport.wire.connection_count import MAX_CONNECTIONS, MAX_FURTHER_CONNECTIONS
from tf_syncdist.transport.wire.helper_threads import HelperThreads
from tf_syncdist.transport.wire.message_socket import LET_IN, MessageSocket

# The deadline for each stage of a further connection's handshake.
HANDSHAKE_SECONDS = 10.0

# A chunk's number, its size, how many connections the sender wants (0 before any large message),
# and whether the next chunk is being written at the same time, on another connection.
HEADER = struct.Struct("<QIH?x")
# A header without a chunk, which only keeps its connection from being idle.
FILLER = HEADER.pack(0, 0, 0, False)

# Polling may miss that another thread has closed the socket, so it is repeated at this interval.
POLL_SECONDS = 1.0

_further_connections = threading.BoundedSemaphore(MAX_FURTHER_CONNECTIONS)


class StripedSocket:
    """The connections of one direction of a stream. Its length is their number.

    One thread at a time may send or receive. Any thread may call `add` and `close`.

    Args:
        on_wanted: Called at either end when the sender wants more connections, with their number.
            The first call follows the first large message, even if one connection is enough.
    """

    _SENDS: ClassVar[bool]

    def __init__(
        self,
        first: MessageSocket,
        on_wanted: Callable[[StripedSocket, int], None] = lambda striped, wanted: None,
    ) -> None:
        self.is_closed = False
        self._on_wanted = on_wanted
        self._lock = threading.Lock()
        self._connections: tuple[MessageSocket, ...] = (first,)
        # The number of the next chunk, and the last request for connections.
        self._number = self._wanted = 0
        self._helpers = HelperThreads("tf_syncdist_send" if self._SENDS else "tf_syncdist_receive")

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connected: MessageSocket, is_server: bool) -> None:
        """Completes the handshake of a further connection, and uses it from then on.

        The aggregator first accepts the connection. The receiver then confirms that it reads from
        it, so a handshake that fails loses no chunk.

        Raises:
            OSError: If either end refuses the connection. It is closed, and the stream continues.
        """
        with contextlib.ExitStack() as undo:
            undo.callback(connected.close)
            if len(self) >= MAX_CONNECTIONS or not _further_connections.acquire(blocking=False):
                raise ConnectionRefusedError("this process has reached its limit of connections")
            undo.callback(_further_connections.release)
            if is_server:
                connected.send(LET_IN)
            else:
                connected.await_let_in(HANDSHAKE_SECONDS)
            if self._SENDS:
                connected.await_let_in(HANDSHAKE_SECONDS)
            with self._lock:
                if self.is_closed or len(self) >= MAX_CONNECTIONS:
                    raise ConnectionRefusedError("the stream takes no further connection")
                connected.message_rtt_seconds = self._connections[0].message_rtt_seconds
                self._connections += (connected,)
            undo.pop_all()
        if not self._SENDS:
            connected.send(LET_IN)

    def __iter__(self) -> Iterator[MessageSocket]:
        return iter(self._connections)

    def close(self) -> None:
        """Breaks all connections, and ends what other threads do with them. May be called twice."""
        with self._lock:
            was_closed, self.is_closed = self.is_closed, True
        if was_closed:
            return
        self._helpers.stop()
        for connected in self._connections:
            connected.close()
        for _ in self._connections[1:]:
            _further_connections.release()

    def _want(self, count: int) -> None:
        if count > self._wanted:
            self._wanted = count
            self._on_wanted(self, count)

    def _poll(
        self, connections: Iterable[MessageSocket], events: int, seconds: float
    ) -> dict[MessageSocket, int]:
        by_descriptor, poll = {one.fileno(): one for one in connections}, select.poll()
        for descriptor in by_descriptor:
            poll.register(descriptor, events)
        found = poll.poll(1000 * seconds)
        if self.is_closed:
            raise ConnectionAbortedError("the connection is closed")
        return {by_descriptor[descriptor]: happened for descriptor, happened in found}
