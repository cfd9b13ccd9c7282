"""One worker's stream on the service's side: one thread reads, another one sends."""

import contextlib
import functools
import logging
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import grpc

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.shards import Shards
from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.aggregation.workers.outbox import Outbox, Refused
from tf_syncdist.aggregation.workers.rejections import NOT_OURS, invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.message_socket import (
    FURTHER_DIRECTIONS,
    LET_IN,
    STRIPED,
    MessageSocket,
)
from tf_syncdist.transport.wire.messages import Sent
from tf_syncdist.transport.wire.socket_port import SocketPort
from tf_syncdist.transport.wire.striped_receiver import StripedReceiver
from tf_syncdist.transport.wire.striped_sender import StripedSender
from tf_syncdist.transport.wire.striped_socket import StripedSocket

# Not counted: gRPC does not tell a client that has gone away from one that has sent nothing.
_SAID_NOTHING = "stream without a message"

_log = logging.getLogger("tf_syncdist")


class StreamHost(Protocol):
    """What a stream needs of its server."""

    before_loss: Callable[[int], None]
    shards: Shards
    limits: Limits
    refusals: Refusals
    sockets: SocketPort
    streams: set[TrainStream]


class TrainStream:
    """A stream from its first message to its end.

    A thread of its own reads, the one that gRPC calls sends. So neither waits for ever for a
    client that says nothing, or reads nothing.
    """

    def __init__(
        self,
        server: StreamHost,
        requests: Iterator[bytes],
        context: grpc.ServicerContext,
    ) -> None:
        self._server = server
        self._job: Job | None = None
        self._requests = requests
        self._context = context
        # Its connection, while its first message is waited for.
        self._waits_at = ""
        self._admitted: queue.SimpleQueue[Outbox | Refused | None] = queue.SimpleQueue()
        self._outbox: Outbox | None = None
        self._leaving_since: float | None = None
        self._key = b""
        # The sockets from and to the worker, once it has connected them. They replace gRPC if the
        # worker's first message is their key.
        self._sockets: Sequence[Any] = ()
        self._is_on_sockets = False
        self._lock = threading.Lock()
        self._counted = False
        # Told to the others if the stream ends; gRPC may tell of that before the reason is known.
        self._why = "its connection broke"

    def serve(self) -> Iterator[bytes]:
        """Yields what the worker is to be told; to be called by gRPC's thread."""
        self._server.streams.add(self)
        try:
            self._begin_to_wait(self._context.peer())
            self._key = self._server.sockets.expect(self._on_sockets)
            offer = pb.SocketOffer(port=self._server.sockets.port, key=self._key)
            metadata = (messages.SOCKET_OFFER, offer.SerializeToString())
            self._context.send_initial_metadata((metadata,))
            for message in self._wait_for_hello().drain():
                if self._is_on_sockets:
                    self._sockets[1].send(message)
                else:
                    yield messages.joined(message)
        except OSError as e:
            self._why = f"its connection broke: {type(e).__name__}"
        except Refused as e:
            self._count(e)
            self._context.abort(e.code, e.details)
        except MemoryError as e:
            refusal = self._fail(e)
            self._context.abort(refusal.code, refusal.details)
        finally:
            self._server.streams.discard(self)
            self._close_sockets()

    def _send_now(self, *given: Sent) -> bool:
        try:
            return self._sockets[1].send_now(*given)
        except OSError:
            # The thread that reads comes to know that the worker is gone.
            return True

    def tick(self, now: float) -> None:
        """Breaks the stream if its end is not read by the client, which would hold a thread."""
        outbox = self._outbox
        if outbox is None or not outbox.is_closed:
            return
        self._leaving_since = self._leaving_since or now
        if outbox.is_stuck or now - self._leaving_since > self._server.limits.leaving_seconds:
            # The thread that sends may not look for the refusal any more.
            if outbox.refusal is not None:
                self._count(outbox.refusal)
            self._break()

    def _begin_to_wait(self, peer: str) -> None:
        """Raises a `Refused` if too many streams wait for their first message."""
        waiting = [other._waits_at for other in list(self._server.streams) if other._waits_at]
        total, own, limits = len(waiting), waiting.count(peer), self._server.limits
        if total >= limits.waiting_streams or own >= limits.waiting_streams_per_peer:
            raise Refused(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "Too many pending handshakes. The aggregator allows at most "
                f"{limits.waiting_streams} streams without Hello at a time, "
                f"{limits.waiting_streams_per_peer} per connection; it has {total}, of which "
                f"{own} are on this connection. Try again later.",
                "stream too many",
            )
        self._waits_at = peer

    def _wait_for_hello(self) -> Outbox:
        threading.Thread(target=self._read, name="tf_syncdist_reader", daemon=True).start()
        seconds = self._server.limits.hello_seconds
        try:
            admitted = self._admitted.get(timeout=seconds)
        except queue.Empty:
            raise Refused(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                f"Handshake timed out: the client sent no Hello within {seconds:g} s of opening "
                "the stream.",
            ) from None
        if isinstance(admitted, Refused):
            raise admitted
        self._waits_at = ""
        return admitted

    def _read(self) -> None:
        worker = refusal = None
        try:
            data = self._next()
            if data and (data == self._key or data[:-4] == self._key + STRIPED) and self._sockets:
                if data != self._key:
                    self._sockets[1].message_rtt_seconds = int.from_bytes(data[-4:], "little") / 1e6
                    self._sockets = (
                        StripedReceiver(self._sockets[0]),
                        StripedSender(self._sockets[1]),
                    )
                self._is_on_sockets = True
                data = self._next()
            if data is None:
                raise Refused(grpc.StatusCode.INVALID_ARGUMENT, "Expected Hello.", _SAID_NOTHING)
            worker = self._join(data)
            while (data := self._next()) is not None:
                self._job.handle(worker, data, self._outbox)
                # It may be large, and the next one may be long in coming.
                del data
        except (Refused, messages.WireError) as e:
            self._why = "the aggregator rejected one of its messages"
            refusal = e if isinstance(e, Refused) else invalid(str(e))
        except Exception as e:  # noqa: BLE001 - the worker must not take it for an orderly end
            refusal = self._fail(e)
        if self._outbox is None:
            self._admitted.put(refusal)
        else:
            self._outbox.close(refusal)
        if worker is not None:
            self._server.before_loss(worker)
            self._job.lost(worker, self._why, self._outbox)

    def _fail(self, error: Exception) -> Refused:
        """Returns with what the stream ends after an error that nobody expected."""
        self._why = f"the aggregator has failed: {type(error).__name__}"
        if isinstance(error, MemoryError) and self._job is not None:
            # The same message comes again, so this counts among the errors of the service.
            self._job.fail(error)
        else:
            _log.error("unexpected error while serving a worker's stream", exc_info=error)
        return Refused(grpc.StatusCode.INTERNAL, f"{self._why}: {error}")

    def _next(self) -> bytes | memoryview | None:
        """Returns the next message, or `None` at the end of the stream."""
        try:
            data = self._sockets[0].receive() if self._is_on_sockets else next(self._requests, None)
        except messages.WireError, MemoryError:
            raise
        except Exception as e:  # noqa: BLE001 - gRPC raises a bare Exception when a stream breaks
            self._why = f"its connection broke: {type(e).__name__}"
            return None
        if data is None:
            self._why = "its connection was closed"
        return data

    def _join(self, data: bytes | memoryview) -> int:
        header, _ = messages.decode(pb.ToAggregator, data)
        if header.WhichOneof("body") != "hello":
            raise invalid("Expected Hello as the first message of a stream.")
        worker = header.hello.worker
        self._server.limits.check_open_files(header.hello.num_workers)
        try:
            self._job, outbox = self._server.shards.join(header.hello)
        except Refused as e:
            if e.code is grpc.StatusCode.INVALID_ARGUMENT:
                e.reason = NOT_OURS
            raise
        self._outbox = outbox
        if self._server.limits.allows_further_connections(header.hello.num_workers):
            self._serve_further_connections()

        def lost() -> None:
            self._close_sockets()
            self._server.before_loss(worker)
            self._job.lost(worker, self._why, outbox)

        # If the stream has ended meanwhile, gRPC does not call back any more.
        if not self._context.add_callback(lost):
            lost()
        if self._is_on_sockets:
            self._sockets[1].share_link(header.hello.num_workers - 1)
            if header.hello.credit_bytes:
                self._sockets[1].limit_unsent()
            outbox.send_now = self._send_now
        self._admitted.put(outbox)
        return worker

    def _on_sockets(self, *sockets: MessageSocket) -> None:
        self._sockets = sockets
        sockets[1].send(LET_IN)

    def _serve_further_connections(self) -> None:
        for one, direction in zip(self._sockets, FURTHER_DIRECTIONS, strict=False):
            if isinstance(one, StripedSocket):
                add = functools.partial(_add_connection, one)
                self._server.sockets.serve(self._key + direction, add)

    def _close_sockets(self) -> None:
        self._server.sockets.forget(self._key)
        for one in self._sockets:
            one.close()

    def _break(self) -> None:
        """Ends the stream in the middle of whatever its threads do."""
        self._context.cancel()
        self._close_sockets()

    def _count(self, refusal: Refused) -> None:
        """Counts a refusal once, whichever thread comes to know of it first."""
        with self._lock:
            if self._counted or refusal.reason == _SAID_NOTHING:
                return
            self._counted = True
        self._server.refusals.add(refusal.reason, refusal.details)


def _add_connection(striped: StripedSocket, connected: MessageSocket) -> None:
    # After a refusal, the worker logs a warning and continues with the connections that it has.
    with contextlib.suppress(OSError):
        striped.add(connected, is_server=True)
