"""Frames on a plain TCP socket, which spares them the copies that gRPC for Python makes."""

import contextlib
import select
import socket
import ssl
import struct
from collections.abc import Sequence

from google.protobuf.message import DecodeError, Message

from tf_syncdist.cluster.linux_constants import TCP_NOTSENT_LOWAT, TCP_USER_TIMEOUT
from tf_syncdist.cluster.ports import is_loopback
from tf_syncdist.cluster.socket_owners import check_server
from tf_syncdist.transport.wire import messages, tcp_info
from tf_syncdist.transport.wire.connection_count import TcpState
from tf_syncdist.transport.wire.frame_reader import FrameReader, skip
from tf_syncdist.transport.wire.messages import LENGTHS, Parts, Sent
from tf_syncdist.transport.wire.send_window import LinkShare
from tf_syncdist.transport.wire.tls_socket import TlsSocket

# Between messages a peer may be silent for long, inside of one it may not.
STALL_SECONDS = 60
# Keepalive probes reveal within seconds that an idle connection drops everything.
_IDLE_SECONDS, _PROBE_SECONDS, _PROBES = 2, 1, 38
# `TCP_USER_TIMEOUT` overrides the number of probes, so it must state the same limit.
_DEAD_SECONDS = _IDLE_SECONDS + _PROBES * _PROBE_SECONDS
# That option also ends a connection whose peer reads nothing, as an aggregator may do while it
# waits for another worker. So a stream's sender waits longer, and its receiver detects a dead path.
_UNREAD_SECONDS = 120

# What a worker says first on a socket: the key of its stream, and whether it sends there ("up") or
# receives.
KEY_BYTES = 32
DIRECTIONS = (b"u", b"d")
# The same for the further connections of a striped stream.
FURTHER_DIRECTIONS = (b"U", b"D")
# Follows the key in a striped stream's gRPC message, and precedes its round trip in microseconds.
STRIPED = b"s"

# What the service says first, by which a worker knows that it has not come to something else: an
# empty frame.
LET_IN = bytes(messages.payload_start(0))

# Messages up to this size need no thread of their own to be sent.
SMALL_BYTES = 2**17

# With `limit_unsent`, the kernel takes more data only while less than this waits in its buffer.
_UNSENT_BYTES = 2**15

# Linux takes no more pieces in one call.
_MOST_BUFFERS = 1000


class MessageSocket(FrameReader):
    """One direction of a stream: one side sends, the other one receives.

    It closes the socket. Every method raises an `OSError` if the connection is broken.
    """

    def __init__(self, connected: socket.socket | TlsSocket, sends_stream: bool = False) -> None:
        super().__init__()
        self._socket = connected
        plain = self._plain = connected.plain if isinstance(connected, TlsSocket) else connected
        self._share: LinkShare | None = None
        self.message_rtt_seconds = 0.0
        # Of a message of which the system has taken a part. It leaves before anything else.
        self._left = b""
        plain.settimeout(None)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
        seconds = _UNREAD_SECONDS if sends_stream else _DEAD_SECONDS
        plain.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, 1000 * seconds)
        patience = struct.pack("ll", STALL_SECONDS, 0)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, patience)
        if isinstance(connected, TlsSocket):
            connected.settimeout(STALL_SECONDS)
            connected.batch_records()
        self._poll = select.poll()
        self._poll.register(plain, select.POLLIN)

    @classmethod
    def connect(
        cls,
        host: str,
        port: int,
        greeting: bytes,
        tls: ssl.SSLContext | None,
        timeout_seconds: float,
        accept_seconds: float | None = None,
    ) -> MessageSocket:
        """Connects to a `SocketPort`, whose certificate is for the name in `host`.

        The greeting is the key of the stream, and the direction. The system there may have less
        time to accept a connection than the service to answer.
        """
        plain = socket.create_connection((host, port), accept_seconds or timeout_seconds)
        plain.settimeout(timeout_seconds)
        connected: socket.socket | TlsSocket = plain
        try:
            if tls is None:
                check_server(*plain.getpeername()[:2])
            else:
                connected = TlsSocket(plain, tls, host)
            made = cls(connected, sends_stream=greeting[KEY_BYTES:].lower() == b"u")
            made.send(greeting)
            return made
        except BaseException:
            connected.close()
            raise

    def share_link(self, connections: int) -> None:
        """Takes note of how many connections bring large messages to a machine together."""
        # Who reads comes to know that a connection has broken. Some systems tell less of one.
        with contextlib.suppress(OSError):
            if not self.measure().is_estimate:
                self._share = LinkShare(self._plain, connections)

    def limit_unsent(self, nbytes: int = _UNSENT_BYTES) -> None:
        """Keeps messages in the sender's queue until the link can take them.

        An urgent message can overtake them there, but not in the kernel's buffer. This does not
        limit the bytes in flight, so a link with high latency stays full.
        """
        with contextlib.suppress(OSError):
            self._plain.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, nbytes)

    def measure(self) -> TcpState:
        """Returns the kernel's measurements of the connection."""
        return tcp_info.measure(self._plain, self.message_rtt_seconds)

    @property
    def is_within_host(self) -> bool:
        own, peer = self._plain.getsockname()[0], self._plain.getpeername()[0]
        return own == peer or is_loopback(peer)

    def fileno(self) -> int:
        """Returns the descriptor, for polling."""
        if (descriptor := self._plain.fileno()) < 0:
            raise ConnectionAbortedError("the connection is closed")
        return descriptor

    def send(self, *given: Sent | memoryview) -> None:
        """Sends messages after what `send_now` has left; returns when the system has taken all."""
        buffers = [memoryview(buffer) for buffer in (self._left, *buffers_of(given)) if len(buffer)]
        nbytes = sum(map(len, buffers))
        self._left = b""
        while buffers:
            skip(buffers, self._socket.sendmsg(buffers[:_MOST_BUFFERS]))
        if self._share is not None:
            self._share.adapt(nbytes)

    def send_now(self, *given: Sent) -> bool:
        """Sends what the system takes at once; if that is not all (`False`), call `send` soon."""
        buffers = buffers_of(given)
        if self._left:
            self._left = b"".join([self._left, *buffers])
            return False
        try:
            try:
                sent = self._socket.sendmsg(buffers[:_MOST_BUFFERS], (), socket.MSG_DONTWAIT)
            except BlockingIOError:
                sent = 0
            if self._share is not None:
                self._share.adapt(sent)
            if sent == sum(map(len, buffers)):
                return True
            self._left = b"".join(buffers)[sent:]
        except BaseException:
            # After a KeyboardInterrupt nobody knows how much has left.
            self.close()
            raise
        return False

    @property
    def has_buffered(self) -> bool:
        """Whether received bytes wait in this process, where polling does not see them."""
        if self._start < self._end:
            return True
        return isinstance(self._socket, TlsSocket) and self._socket.pending() > 0

    def wait(self, seconds: float) -> bool:
        """Waits until there is something to receive; returns whether there is."""
        return self.has_buffered or bool(self._poll.poll(1000 * seconds))

    def await_let_in(self, seconds: float) -> None:
        """Raises a `ConnectionRefusedError` unless the peer's next frame is `LET_IN`."""
        if not self.wait(seconds) or self.read(len(LET_IN)) != LET_IN:
            raise ConnectionRefusedError("the aggregator did not accept the connection")

    def receive_header[Header: Message](self, cls: type[Header]) -> Header:
        """Returns the header of the next frame, which must be small, as a message of type `cls`."""
        frame = self.receive(None, SMALL_BYTES)
        if not isinstance(frame, memoryview):
            raise ConnectionResetError("the peer has closed the connection")
        header_bytes, _ = LENGTHS.unpack_from(frame)
        try:
            return cls.FromString(bytes(frame[LENGTHS.size : LENGTHS.size + header_bytes]))
        except DecodeError as error:
            raise messages.WireError(
                f"Expected a {cls.__name__} message. Received: {header_bytes} bytes ({error})."
            ) from error

    def end(self) -> None:
        """Tells the peer that nothing more is sent."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Breaks the connection, and ends what other threads do with it. May be called twice."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _receive(
        self, views: Sequence[memoryview], flags: int = 0, is_between: bool = False
    ) -> int:
        """Receives some bytes, or 0 at the end if that is between messages."""
        while True:
            try:
                count = self._socket.recvmsg_into(views[:_MOST_BUFFERS], 0, flags)[0]
            except BlockingIOError:
                if is_between:
                    continue
                raise TimeoutError(
                    f"the rest of a message did not arrive within {STALL_SECONDS} s"
                ) from None
            if not count and not is_between:
                raise ConnectionResetError("the connection closed in the middle of a message")
            return count


def buffers_of(given: Sequence[Sent | memoryview]) -> list[bytes | memoryview]:
    """Returns the frames of messages, buffer by buffer."""
    return [
        buffer
        for message in given
        for buffer in (message.whole() if isinstance(message, Parts) else (message,))
    ]
