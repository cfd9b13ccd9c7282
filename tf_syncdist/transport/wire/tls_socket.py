"""A TLS connection with the scatter-gather interface of a plain socket.

OpenSSL reads and writes the socket itself, so Python copies no ciphertext. With
`record_batches.py`, a buffer of any size takes one call without the GIL in both directions.
"""

import errno
import itertools
import socket
import ssl
import threading
from collections.abc import Iterator, Sequence
from typing import NamedTuple, cast

from tf_syncdist.transport.wire import openssl, record_batches
from tf_syncdist.transport.wire.record_batches import RECORD_BYTES, RecordBatches

Buffer = bytes | memoryview


class _BlockedSend(NamedTuple):
    """A send of `nbytes` that found the socket full, and the write that OpenSSL needs repeated."""

    nbytes: int
    unwritten: bytes


class TlsSocket:
    """Takes over a connected socket. Only `shutdown` and `close` may overlap with another call.

    Args:
        connected: The plain socket. Its timeout limits the whole handshake.
        server_name: The name that the server's certificate must match; `None` on the server side.

    Attributes:
        plain: The TCP socket, for options and polling only.

    Raises:
        OSError: If the TLS handshake fails.
    """

    def __init__(
        self, connected: socket.socket, context: ssl.SSLContext, server_name: str | None = None
    ) -> None:
        self._receive_seconds = connected.gettimeout()
        self.plain = _handshake(connected, context, server_name)
        # OpenSSL knows the descriptor by number, which another file must not get during a call.
        self._in_call = threading.RLock()
        self._batches: RecordBatches | None = None
        self._blocked: _BlockedSend | None = None

    def settimeout(self, seconds: float) -> None:
        """Sets how long `recvmsg_into` waits for a record."""
        self._receive_seconds = seconds

    def batch_records(self) -> None:
        """Speeds up large messages, if possible. `SO_RCVTIMEO` then replaces `settimeout`."""
        self._batches = record_batches.attach(self.plain)

    def sendmsg(self, buffers: Sequence[Buffer], ancillary: tuple = (), flags: int = 0) -> int:
        """Encrypts and sends the buffers or a prefix of them; returns the number of bytes.

        Raises:
            BlockingIOError: If the socket is full and `flags` has `MSG_DONTWAIT`. The next call
                must block, and start with the same bytes.
        """
        with self._in_call:
            try:
                if flags & socket.MSG_DONTWAIT:
                    return self._send_without_blocking(b"".join(buffers))
                return self._send(buffers)
            except ssl.SSLEOFError as error:
                raise BrokenPipeError("the peer has closed the connection") from error

    def recvmsg_into(
        self, views: Sequence[memoryview], ancillary_bytes: int = 0, flags: int = 0
    ) -> tuple[int]:
        """Decrypts into `views[0]`: one record, or with `MSG_WAITALL` possibly more.

        Returns:
            `(byte_count,)`, which is 0 at the end of the stream.

        Raises:
            BlockingIOError: After the timeout, as a plain socket does with `SO_RCVTIMEO`.
        """
        fills = bool(flags & socket.MSG_WAITALL)
        with self._in_call:
            if self._batches is None:
                return (self._read_records(views[0], fills),)
            self._prepare(None)
            return (self._batches.read_into(views[0], fills),)

    def pending(self) -> int:
        """Returns a positive number if received bytes are buffered."""
        return self.plain.pending() if self._batches is None else self._batches.pending()

    def shutdown(self, how: int) -> None:
        """Shuts the TCP connection down. `SSLSocket.shutdown` would also discard the TLS state."""
        socket.socket.shutdown(self.plain, how)

    def close(self) -> None:
        """Closes the socket. Call `shutdown` first, which ends the calls of other threads."""
        with self._in_call:
            self.plain.close()

    def _prepare(self, timeout_seconds: float | None) -> None:
        if self.plain.fileno() < 0:
            raise ConnectionAbortedError("the connection is closed")
        if self.plain.gettimeout() != timeout_seconds:
            self.plain.settimeout(timeout_seconds)

    def _send(self, buffers: Sequence[Buffer]) -> int:
        self._prepare(None)
        blocked, self._blocked = self._blocked, None
        self._write(buffers if blocked is None else [blocked.unwritten])
        return sum(map(len, buffers)) if blocked is None else blocked.nbytes

    def _send_without_blocking(self, data: bytes) -> int:
        self._prepare(0.0)
        try:
            self._write([data])
        except ssl.SSLWantWriteError:
            self._blocked = _BlockedSend(len(data), data)
            raise BlockingIOError from None
        except BlockingIOError:
            self._blocked = _BlockedSend(len(data), b"")
            raise
        return len(data)

    def _write(self, buffers: Sequence[Buffer]) -> None:
        for buffer in _coalesced(buffers):
            self.plain.write(buffer)
        if self._batches is not None:
            self._batches.flush()

    def _read_records(self, view: memoryview, fills: bool) -> int:
        self._prepare(self._receive_seconds)
        count, wanted = 0, len(view) if fills else 1
        try:
            while count < wanted and (more := self.plain.read(RECORD_BYTES, view[count:])):
                count += cast(int, more)
        except TimeoutError as error:
            # With an error number, it is the kernel that has given up the connection.
            raise (error if error.errno else BlockingIOError) from None
        return count


def _handshake(
    connected: socket.socket, context: ssl.SSLContext, server_name: str | None
) -> ssl.SSLSocket:
    wrapped = context.wrap_socket(
        connected,
        server_side=server_name is None,
        server_hostname=server_name,
        do_handshake_on_connect=False,
    )
    try:
        openssl.prefer_fastest_suite(wrapped)
        wrapped.do_handshake()
    except BaseException as error:
        wrapped.close()
        if isinstance(error, OSError) and error.errno == errno.ENOTCONN:
            raise ConnectionResetError("the connection closed before the TLS handshake") from error
        raise
    return wrapped


def _coalesced(buffers: Sequence[Buffer]) -> Iterator[Buffer]:
    """Joins consecutive small buffers, such as biases, so that they share records."""
    for is_small, group in itertools.groupby(buffers, lambda one: len(one) < RECORD_BYTES):
        if not is_small:
            yield from group
        elif joined := b"".join(group):
            yield joined
