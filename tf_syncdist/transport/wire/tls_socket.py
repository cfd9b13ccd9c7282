"""TLS over a plain socket, with batched system calls.

`ssl.SSLSocket` makes two system calls for each 16 KiB received and one for each 16 KiB sent, so a
large message takes 50 % longer.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Sequence
from typing import cast

_BATCH_BYTES = 2**18


class TlsSocket:
    """A TLS connection with the interface of a plain socket. Not thread-safe.

    Args:
        connected: The plain socket. It must have a timeout, which limits the handshake.
        server_name: The name that the server's certificate must match; `None` on the server side.

    Raises:
        OSError: If the TLS handshake fails.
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
        """Encrypts and sends all `buffers`, batching small ones. Supports only blocking sends."""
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
        """Decrypts into `views[0]`; returns `(byte_count,)`, which is 0 at the end of stream."""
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
        """Returns the number of received bytes that are buffered but not yet read."""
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
                # Send the TLS alert, so that the peer learns the reason.
                with contextlib.suppress(OSError):
                    self._flush()
                raise
            else:
                break
            # The deadline covers the whole handshake, even if the peer keeps sending.
            self.plain.settimeout(max(0.001, give_up_at - time.monotonic()))
            if not self._fill():
                raise ConnectionResetError("the connection closed during the TLS handshake")
        self.plain.settimeout(timeout)
        self._flush()

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.plain.sendall(self._outgoing.read())

    def _fill(self) -> int:
        count = self.plain.recv_into(self._batch)
        self._incoming.write(self._batch[:count])
        return count
