"""TLS on a plain socket, in batches.

`ssl.SSLSocket` asks the system twice for each 16 KiB that it receives, and once for each that it
sends. A large message takes half as long again by that.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Sequence
from typing import cast

_BATCH_BYTES = 2**18


class TlsSocket:
    """An encrypted connection, which one thread at a time may use, by methods of a plain socket.

    Args:
        connected: The plain socket. Its timeout, which it must have, is that of the handshake.
        server_name: The name for which the other side's certificate must be; `None` on the side of
            the server.

    Raises:
        OSError: If no encrypted connection comes about.
    """

    def __init__(
        self, connected: socket.socket, context: ssl.SSLContext, server_name: str | None = None
    ) -> None:
        self.plain = connected
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_name is None, server_name
        )
        self._batch = memoryview(bytearray(_BATCH_BYTES))
        self._shake_hands()

    def sendmsg(
        self, buffers: Sequence[bytes | memoryview], ancillary: tuple = (), flags: int = 0
    ) -> int:
        """Sends all of some pieces, small ones together, which may have to wait."""
        if flags & socket.MSG_DONTWAIT:
            raise BlockingIOError
        for buffer in buffers:
            for start in range(0, len(buffer), _BATCH_BYTES):
                self._tls.write(memoryview(buffer)[start : start + _BATCH_BYTES])
                if self._outgoing.pending >= _BATCH_BYTES:
                    self._flush()
        self._flush()
        return sum(map(len, buffers))

    def recvmsg_into(self, views: Sequence[memoryview], *_: int) -> tuple[int]:
        """Receives some bytes into the first view, at least one; 0 if no more come."""
        view, count = views[0], 0
        while count < len(view):
            try:
                found = cast(int, self._tls.read(len(view) - count, view[count:]))
            except ssl.SSLWantReadError:
                if count or not self._fill():
                    break
                continue
            if not found:
                break
            count += found
        return (count,)

    def pending(self) -> int:
        """Returns how many bytes have been taken from the system and not been read."""
        return self._tls.pending() + self._incoming.pending

    def _shake_hands(self) -> None:
        timeout = self.plain.gettimeout() or 0.0
        give_up_at = time.monotonic() + timeout
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._flush()
            except ssl.SSLError:
                # The other side is told why.
                with contextlib.suppress(OSError):
                    self._flush()
                raise
            else:
                break
            # However often it says something.
            self.plain.settimeout(max(0.001, give_up_at - time.monotonic()))
            if not self._fill():
                raise ConnectionResetError("the connection ended before it was encrypted")
        self.plain.settimeout(timeout)
        self._flush()

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.plain.sendall(self._outgoing.read())

    def _fill(self) -> int:
        count = self.plain.recv_into(self._batch)
        self._incoming.write(self._batch[:count])
        return count
