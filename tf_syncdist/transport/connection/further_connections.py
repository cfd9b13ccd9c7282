"""Opens the further connections of a worker's striped stream, when either end asks for them."""

import contextlib
import functools
import ssl
import threading
from collections.abc import Callable

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.wire.connection_count import allowed_connections
from tf_syncdist.transport.wire.helper_threads import VARIABLE
from tf_syncdist.transport.wire.message_socket import FURTHER_DIRECTIONS, MessageSocket
from tf_syncdist.transport.wire.striped_receiver import StripedReceiver
from tf_syncdist.transport.wire.striped_sender import StripedSender
from tf_syncdist.transport.wire.striped_socket import HANDSHAKE_SECONDS, StripedSocket


class FurtherConnections:
    """Connects in the background, so that a firewall delays no step. A failure is not retried.

    Args:
        fixed: If not 0, it replaces the number of connections that a sender asks for.
    """

    def __init__(
        self,
        host: str,
        offer: pb.SocketOffer,
        tls: ssl.SSLContext | None,
        config: SessionConfig,
        fixed: int,
        warn_once: Callable[[str, str], None],
    ) -> None:
        self._host, self._offer, self._tls = host, offer, tls
        self._fixed, self._warn_once = fixed, warn_once
        self._allowed = allowed_connections(config.num_workers, len(config.addresses))
        # By direction. Only the thread that uses a direction changes its entry.
        self._attempted = dict.fromkeys(FURTHER_DIRECTIONS, 1)

    def stripe(
        self, up: MessageSocket, down: MessageSocket
    ) -> tuple[StripedSender, StripedReceiver]:
        """Returns the worker's two ends of a stream that starts with these connections."""
        grow_up, grow_down = (functools.partial(self._grow, one) for one in FURTHER_DIRECTIONS)
        return StripedSender(up, grow_up), StripedReceiver(down, grow_down)

    def _grow(self, direction: bytes, striped: StripedSocket, wanted: int) -> None:
        if self._fixed > self._allowed:
            self._warn_once(
                VARIABLE,
                f"uses {self._allowed} connection(s) per direction and shard instead of "
                f"{VARIABLE}={self._fixed}, which is the limit for a job of this size",
            )
        count = min(self._fixed or wanted, self._allowed)
        while self._attempted[direction] < count:
            self._attempted[direction] += 1
            # Python starts no threads while it exits.
            with contextlib.suppress(RuntimeError):
                name, arguments = "tf_syncdist_connect", (direction, striped)
                threading.Thread(target=self._add, args=arguments, name=name, daemon=True).start()

    def _add(self, direction: bytes, striped: StripedSocket) -> None:
        host, port, greeting = self._host, self._offer.port, self._offer.key + direction
        try:
            connected = MessageSocket.connect(host, port, greeting, self._tls, HANDSHAKE_SECONDS)
            striped.add(connected, is_server=False)
        except OSError as error:
            if not striped.is_closed:
                self._warn_once(
                    "further connections",
                    f"could not open a further connection to port {port} of {host} ({error}); "
                    "it continues with the connections that it has, which may not fill the link",
                )
