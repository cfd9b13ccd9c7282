"""Who reads what a shard says on a socket: a thread of its own, or the one that waits for it."""

import threading
import time
from collections.abc import Callable

from tf_syncdist.transport.wire.message_socket import Destination, MessageSocket
from tf_syncdist.transport.wire.messages import Parts

# So long after another thread has read, the socket's own thread looks whether it still does.
_ASIDE_SECONDS = 0.02


class SocketReader:
    """Receives messages one after the other, on whichever thread is there first.

    A thread that only reads has to wake up the one that waits for a result, and both take the
    interpreter from each other: a fifth of the time of a small exchange. So whoever waits reads by
    itself, and the socket's own thread stands aside as long as that goes on. When it goes on, it
    calls `on_idle`.
    """

    def __init__(
        self,
        connected: MessageSocket,
        handle: Callable[[memoryview | Parts], None],
        destination: Destination,
        on_idle: Callable[[], None],
    ) -> None:
        self._connected = connected
        self._handle = handle
        self._destination = destination
        self._on_idle = on_idle
        self._reading = threading.Lock()
        self._aside_until = 0.0
        self._wanted = threading.Event()
        self._error: Exception | None = None
        self.is_aside = False

    def run(self) -> None:
        """Reads until the shard says nothing more; for the socket's own thread.

        It raises what reading or handling a message has raised on any thread.
        """
        while True:
            self._stand_aside()
            with self._reading:
                if self._error is not None:
                    raise self._error
                if not self._read():
                    return

    def read_here(self, seconds: float) -> bool:
        """Reads one message, unless another thread is reading; returns whether one was read.

        If none comes within so many seconds, the socket's own thread goes on.
        """
        self._aside_until = time.monotonic() + _ASIDE_SECONDS
        if not self._reading.acquire(blocking=False):
            return False
        try:
            if self._error is None and self._connected.wait(seconds) and self._read():
                return True
        except Exception as e:  # noqa: BLE001 - the socket's own thread tells of it
            self._error = e
            seconds = 1.0
        finally:
            self._reading.release()
        if seconds:
            self.go_on()
        return False

    def go_on(self) -> None:
        """Lets the socket's own thread read."""
        if self.is_aside:
            self._aside_until = 0.0
            self._wanted.set()

    def _stand_aside(self) -> None:
        while (left := self._aside_until - time.monotonic()) > 0:
            self.is_aside = True
            self._wanted.wait(left)
            self._wanted.clear()
        if self.is_aside:
            self.is_aside = False
            self._on_idle()

    def _read(self) -> bool:
        message = self._connected.receive(self._destination)
        if message is None:
            return False
        self._handle(message)
        return True
