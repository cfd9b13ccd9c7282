"""Answers heartbeats on persistent sockets, which cost a fraction of a gRPC call each."""

import contextlib
import secrets
import threading
from collections.abc import Callable

from tf_syncdist.control.shard_config import MAX_WORKERS
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.message_socket import KEY_BYTES, LET_IN, MessageSocket
from tf_syncdist.transport.wire.socket_port import SocketPort

# Each socket holds a thread. That of a lost worker stays open until TCP's keepalive fails.
_MAX_SOCKETS = 2 * MAX_WORKERS


class HeartbeatSockets:
    """Serves the workers that connect to the data port with the key in `offer`.

    Attributes:
        offer: Must be sent only to authenticated workers.
    """

    def __init__(self, port: SocketPort, answer: Callable[[pb.BeatRequest], pb.BeatReply]) -> None:
        self._answer = answer
        self._lock = threading.Lock()
        self._sockets: set[MessageSocket] = set()
        self._is_closed = False
        self.offer = pb.SocketOffer(port=port.port, key=secrets.token_bytes(KEY_BYTES) + b"h")
        port.serve(self.offer.key, self._serve)

    def close(self) -> None:
        """Ends all connections. May be called twice."""
        with self._lock:
            self._is_closed = True
            sockets = list(self._sockets)
        for connected in sockets:
            connected.close()

    def _serve(self, connected: MessageSocket) -> None:
        # After any failure, the worker uses gRPC again, which reports the reason.
        with contextlib.closing(connected), contextlib.suppress(OSError, messages.WireError):
            with self._lock:
                if self._is_closed or len(self._sockets) >= _MAX_SOCKETS:
                    return
                self._sockets.add(connected)
            try:
                connected.send(LET_IN)
                while True:
                    request = connected.receive_header(pb.BeatRequest)
                    connected.send(messages.encode(self._answer(request)))
            finally:
                with self._lock:
                    self._sockets.discard(connected)
