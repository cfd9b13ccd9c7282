"""Serves a worker's model to its gossip peers.

Requests never wait for training: reads return the last published model, and pushed models are
summed until training consumes them.
"""

import contextlib
import threading
from typing import cast

from tf_syncdist.mixing.center_policies import AsyncCenter
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.models.model_format import (
    ABSENT,
    DONE,
    MOST_HEADER_BYTES,
    ModelFormat,
    deadline,
)
from tf_syncdist.transport.models.model_holder import Model, ModelHolder, answer
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.malloc import keep_freed_memory
from tf_syncdist.transport.wire.message_socket import MessageSocket
from tf_syncdist.transport.wire.socket_port import SocketPort

# Each connection takes a thread. Above this limit, the least recently used one is closed; its
# worker reconnects when necessary.
_MOST_CONNECTIONS = 64
# Limit on concurrent pushes, each of which buffers a whole model.
_PUSHES = 2
# Timeout for a push, in addition to its transfer time.
_PUSH_SECONDS = 10.0


class PeerServer:
    """Serves this worker's last published model (`shown`) to its gossip peers.

    Raises:
        CredentialsError: If the credentials cannot be used, or would be exposed.
        OSError: If the port is unavailable.
    """

    def __init__(
        self, host: str = "127.0.0.1", port: int = 0, credentials: Credentials = NO_CREDENTIALS
    ) -> None:
        credentials.check_host(host)
        keep_freed_memory()
        self._refusals = Refusals(lambda text: None)
        self._lock = threading.Lock()
        self._slots = threading.BoundedSemaphore(_PUSHES)
        self._format: ModelFormat | None = None
        self.shown: Model | None = None
        self._pushed = ModelHolder(Model(0, []), AsyncCenter())
        # Ordered from least to most recently used.
        self._connections: dict[MessageSocket, None] = {}
        tls = credentials.tls_context(serves=True)
        # Without a token, the peers' greeting is no secret.
        only_owner = credentials.admits_only_owner(host)
        self._sockets = SocketPort(host, tls, self._refusals, port, only_owner)
        self.port = self._sockets.port
        self._sockets.serve(credentials.partner_key(), self._serve)

    def begin(self, models: ModelFormat) -> None:
        """Starts a new training run, discarding previously published and received models."""
        with self._lock:
            self._format, self.shown = models, None
            self._pushed = ModelHolder(models.nothing, AsyncCenter())

    def publish(self, model: Model) -> Model:
        """Replaces the model that peers can fetch with a copy of `model`; returns the copy."""
        self.shown = Model(model.version, [value.copy() for value in model.values])
        return self.shown

    def take_pushed(self) -> Model:
        """Returns the sum of the models pushed since the last call; `version` is their count."""
        return self._pushed.replace(cast(ModelFormat, self._format).nothing)

    def close(self) -> None:
        """Stops serving. May be called twice."""
        self._sockets.close()
        with self._lock:
            connections = list(self._connections)
        for connected in connections:
            connected.close()

    # Helpers.

    def _serve(self, connected: MessageSocket) -> None:
        self._use(connected)
        try:
            while (said := connected.receive(None, MOST_HEADER_BYTES)) is not None:
                self._use(connected)
                header, _ = messages.decode(pb.ToAggregator, cast(memoryview, said))
                self._answer(connected, header.center_request)
                if not threading.main_thread().is_alive():
                    # No new threads can start, so free this one for other peers.
                    return
        except messages.WireError as e:
            refusal = pb.ToWorker(center_state=pb.CenterState(error=str(e)[:1500]))
            with contextlib.suppress(OSError):
                connected.send(messages.encode(refusal))
        except OSError:
            pass  # The other worker is gone or stuck, or has given up.
        finally:
            with self._lock:
                self._connections.pop(connected, None)
            connected.close()

    def _use(self, connected: MessageSocket) -> None:
        with self._lock:
            self._connections.pop(connected, None)
            quiet = next(iter(self._connections), None)
            if quiet is not None and len(self._connections) >= _MOST_CONNECTIONS:
                quiet.close()
            self._connections[connected] = None

    def _answer(self, connected: MessageSocket, request: pb.CenterRequest) -> None:
        with self._lock:
            models, shown, pushed = self._format, self.shown, self._pushed
        if models is None or not models.is_asked_for(request):
            connected.send(ABSENT)
        elif request.action in (pb.CENTER_DESCRIBE, pb.CENTER_READ):
            with_values = request.action == pb.CENTER_READ
            connected.send(ABSENT if shown is None else answer(shown, with_values))
        elif request.action != pb.CENTER_MIX:
            raise messages.WireError(
                f"Expected a known action in a gossip request. Received: action={request.action}."
            )
        elif not self._slots.acquire(timeout=_PUSH_SECONDS):
            raise TimeoutError("too many peers are sending their models at the same time")
        else:
            try:
                connected.send(DONE)
                with deadline(connected, models.seconds(_PUSH_SECONDS)):
                    model = models.receive(connected)
            finally:
                self._slots.release()
            if model is None:
                raise messages.WireError("The gossip peer requested an exchange but sent no model.")
            pushed.serve(request.worker, request, model.values)
            connected.send(DONE)
