"""A worker's persistent socket for heartbeats; see `aggregation/heartbeat_sockets.py`."""

import contextlib
import threading
import time

from tf_syncdist.errors import CredentialsError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.transport.wire.message_socket import MessageSocket

_CONNECT_SECONDS = 10.0


class HeartbeatSocket:
    """Connects in the background, so that a firewall in front of the port delays no heartbeat.

    Attributes:
        is_open: Whether `call` can be used. Once the socket has failed, it stays closed.
    """

    def __init__(self, host: str, offer: pb.SocketOffer, credentials: Credentials) -> None:
        self.is_open = self._is_closed = False
        self._lock = threading.Lock()
        self._socket: MessageSocket | None = None
        self._unanswered = 0
        arguments = (host, offer, credentials)
        # Python starts no threads while it exits.
        with contextlib.suppress(RuntimeError):
            threading.Thread(
                target=self._connect, args=arguments, name="tf_syncdist_beat", daemon=True
            ).start()

    def call(self, request: pb.BeatRequest, seconds: float) -> pb.BeatReply | None:
        """Sends a heartbeat and returns its reply; `None` if the connection has broken.

        Raises:
            TimeoutError: If there is no reply in time. The socket stays open, because new
                handshakes would add to the load of an aggregator that is already late.
        """
        assert self._socket is not None
        deadline = time.monotonic() + seconds
        try:
            self._socket.send(messages.encode(request))
            self._unanswered += 1
            while self._socket.wait(max(0.0, deadline - time.monotonic())):
                reply = self._socket.receive_header(pb.BeatReply)
                self._unanswered -= 1
                if not self._unanswered:
                    return reply
        except OSError, messages.WireError:
            self.close()
            return None
        raise TimeoutError(f"no reply to a heartbeat within {seconds:g} s")

    def close(self) -> None:
        """Closes the socket, from any thread. May be called twice."""
        with self._lock:
            self.is_open, self._is_closed = False, True
        if self._socket is not None:
            self._socket.close()

    def _connect(self, host: str, offer: pb.SocketOffer, credentials: Credentials) -> None:
        is_accepted = False
        with contextlib.suppress(OSError, CredentialsError):
            tls = credentials.tls_context(serves=False)
            self._socket = MessageSocket.connect(host, offer.port, offer.key, tls, _CONNECT_SECONDS)
            self._socket.await_let_in(_CONNECT_SECONDS)
            is_accepted = True
        with self._lock:
            self.is_open = is_accepted and not self._is_closed
        if not self.is_open:
            self.close()
