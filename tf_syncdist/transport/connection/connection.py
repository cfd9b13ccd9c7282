"""One worker's stream to one shard."""

import collections
import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import grpc

from tf_syncdist.cluster.ports import host_of, is_loopback
from tf_syncdist.cluster.socket_owners import ForeignPortError
from tf_syncdist.errors import CredentialsError, ServiceError
from tf_syncdist.propagation.queue import Acknowledging, CreditQueue, Urgency
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.bandwidth_limit import Limiter
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.further_connections import FurtherConnections
from tf_syncdist.transport.connection.socket_reader import SocketReader
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.helper_threads import fixed_connections, threads_per_stream
from tf_syncdist.transport.wire.message_socket import (
    DIRECTIONS,
    SMALL_BYTES,
    STRIPED,
    MessageSocket,
)
from tf_syncdist.transport.wire.messages import SOCKET_OFFER, Parts, Sent
from tf_syncdist.transport.wire.striped_receiver import StripedReceiver
from tf_syncdist.transport.wire.striped_sender import StripedSender


class SliceMessage(NamedTuple):
    """A slice that is to be sent, with the size of its values and its name in the timeline.

    When it is its turn, `is_vain` tells whether nobody wants it any more. `data` is the message, or
    makes it only then. `preamble` has frames that precede it in the same write to a socket.
    """

    data: Sent | Callable[[], Sent | None]
    urgency: Urgency
    nbytes: int
    name: str
    is_vain: Callable[[], bool] = lambda: False
    preamble: bytes = b""


Outgoing = Sent | SliceMessage

# So many messages that can wait are sent at once, at most.
_MOST_POSTPONED = 200

# How long a service may take to answer at a port at which the stream could go on.
_SOCKET_SECONDS = 5.0

# How long its system may take to accept a connection there, which it does also while busy; and how
# long after a firewall has dropped the first one, since others are likely to do so, too.
_ACCEPT_SECONDS, _ACCEPT_AGAIN_SECONDS = 1.5, 0.5

# How long an aggregator may take to answer a new stream. A call that is opened while an aggregator
# restarts occasionally never reaches it, and gRPC reports no error.
_ANSWER_SECONDS = 20.0

# How long what is queued may take to leave at the end.
_FLUSH_SECONDS = 2.0

_REPORT_SECONDS = 10.0
_SILENT_SECONDS, _ROUND_TRIPS = 5.0, 4

Buffers = Sequence[memoryview]
_Sockets = tuple[MessageSocket | StripedSender, MessageSocket | StripedReceiver]


class Connection:
    """Sends messages in order and hands over what comes back. Nothing is said before `start`.

    Args:
        channel: Leads to the service; see `reach`.
        guard: Held by whoever sends.
        limiters: Of what is sent and of what is received.
        on_message: Called with every message, on the thread that has read it.
        on_lost: Called once, on the stream's own thread, if that ends otherwise than by `close`;
            with the connection, what happened, and gRPC's code if it is an error of gRPC's.
        warn_once: Called with a topic and a warning if the stream has to use gRPC, or fewer
            connections than it needs.
        destination: Returns where a payload of so many bytes belongs, if that is known; it is not
            copied then, and handed over as a list of those buffers.
    """

    _accept_seconds = _ACCEPT_SECONDS

    def __init__(
        self,
        address: str,
        channel: grpc.Channel,
        config: SessionConfig,
        guard: threading.Condition,
        limiters: tuple[Limiter, Limiter],
        on_message: Callable[[pb.ToWorker, memoryview | Buffers], None],
        on_lost: Callable[[Connection, ServiceError, grpc.StatusCode | None], None],
        warn_once: Callable[[str, str], None],
        destination: Callable[[pb.ToWorker, int], Buffers | None],
    ) -> None:
        self.address, self._channel, self._config = address, channel, config
        self._guard = guard
        self._on_message, self._on_lost = on_message, on_lost
        self._warn_once, self._destination = warn_once, destination
        self._fixed_connections = fixed_connections()
        self._sends, self._receives = limiters
        self._timeline = config.timeline
        # What this side sends and receives by, if that is not gRPC. It is known before anything is
        # sent.
        self._sockets: _Sockets | None = None
        self._has_chosen = threading.Event()
        self._is_answered = False
        self._key = b""
        # Held while something is being sent on a socket.
        self._sending = threading.Lock()
        # What can wait for the next message, to be sent together with it.
        self._postponed: list[bytes] = []
        self._socket_reader: SocketReader | None = None
        self._closed = False
        # What leaves first, then, after that by urgency, and last. `None` is the end.
        self._ahead: collections.deque[Outgoing] = collections.deque()
        self._in_order: collections.deque[Outgoing | None] = collections.deque()
        self._slices: CreditQueue[SliceMessage] = CreditQueue(config.credit_bytes)
        self.acknowledging = Acknowledging(config.credit_bytes)
        self._background: collections.deque[Parts] = collections.deque()
        # Bytes of that which nobody has taken over yet.
        self._state_bytes = 0
        # Whether something of what leaves in order is being sent.
        self._is_busy = False
        # Guards what waits to leave.
        self._changed = threading.Condition(threading.Lock())
        # Since when the message was awaited that has just come.
        self._reading_since = 0.0
        self._reader: threading.Thread | None = None

    @property
    def is_sending(self) -> bool:
        """Whether anything waits to leave that is no slice by urgency, nor in the background."""
        return bool(self._in_order) or self._is_busy

    def start(self, first: Outgoing) -> None:
        """Opens the stream with its first message."""
        self.send(first)
        train = self._channel.stream_stream(messages.TRAIN)
        self._call = train(self._messages(), metadata=self._config.credentials.metadata)
        self._reader = threading.Thread(
            target=self._read, name=f"tf_syncdist_{self.address}", daemon=True
        )
        self._reader.start()

    def send_state(self, message: Parts) -> None:
        """Queues a piece of a state, which leaves only when nothing else is to be sent."""
        self._put(self._background, message)

    def send(self, message: Outgoing) -> None:
        """Queues a message; never blocks."""
        postponed, self._postponed = self._postponed, []
        if self._send_now(*postponed, message):
            return
        if postponed and self._sockets is not None and isinstance(message, SliceMessage):
            # One write wakes the aggregator only once.
            self._put(self._in_order, message._replace(preamble=b"".join(postponed)))
        else:
            self._put(self._in_order, *postponed, message)

    def send_ahead(self, message: bytes) -> None:
        """Sends a message before everything that is queued; never blocks."""
        if not self._send_now(message):
            self._put(self._ahead, message)

    def postpone(self, message: bytes, is_awaited: bool, limit: int = _MOST_POSTPONED) -> None:
        """Sends a message together with the next one, or when `flush` is called.

        If others wait for it, that is only done where the stream's own thread soon calls `flush`.
        The postponed messages are also sent when there are `limit` of them.
        """
        reader = self._socket_reader
        if is_awaited and not (reader and reader.is_aside):
            self.send(message)
            return
        self._postponed.append(message)
        if len(self._postponed) >= limit:
            self.flush()

    def flush(self) -> None:
        """Sends what was postponed, and lets the stream's own thread read."""
        with self._guard:
            if self._postponed:
                self.send(self._postponed.pop())
        if (reader := self._socket_reader) is not None:
            reader.go_on()

    def read_here(self, seconds: float) -> bool:
        """Reads a message on the calling thread, unless another one reads; tells whether it has."""
        is_slow = self._timeline is not None or self._receives.gbps
        if (reader := self._socket_reader) is None or is_slow:
            return False
        return reader.read_here(seconds)

    def _send_now(self, *given: Outgoing) -> bool:
        """Sends small messages without another thread, if nothing stands before them."""
        is_slow = self._timeline is not None or self._sends.gbps
        if self._sockets is None or is_slow or _size(given[-1]) > SMALL_BYTES:
            return False
        if not self._sending.acquire(blocking=False):
            return False
        try:
            if self.is_sending:
                return False
            found = [data for data in map(data_of, given) if data]
            if found and not self._sockets[0].send_now(*found):
                self._put(self._in_order, b"")
        except OSError:
            # The thread that reads comes to know why.
            pass
        finally:
            self._sending.release()
        return True

    def _put(self, queue: collections.deque, *given: Outgoing | None) -> None:
        with self._changed:
            queue.extend(given)
            self._changed.notify()

    def send_slice(self, message: SliceMessage) -> None:
        """Queues a slice, which leaves by its urgency and as the credit allows; never blocks.

        Everything that is no slice leaves before.
        """
        with self._changed:
            self._slices.put(message.urgency, message.nbytes, message)
            self._changed.notify()

    def acknowledge(self, nbytes: int, state_bytes: int = 0) -> None:
        """Takes note that slices have arrived, or pieces of a state at another worker."""
        with self._changed:
            self._slices.acknowledge(nbytes)
            self._state_bytes -= state_bytes
            self._changed.notify()

    def record_result(self, shard: int, message: pb.Result) -> None:
        """Adds a result that has just come to the timeline, as far as a worker can tell."""
        name, began = f"slice {message.slice} of shard {shard}", self._reading_since
        args = {"contributors": [*message.contributors]}
        args |= {"run": message.step, "exchange": message.all_reduce}
        args |= {"priority": message.priority, "bytes": message.bytes}
        self._timeline.record(name, "sum", began - message.sum_seconds, began, **args)
        self._timeline.record(name, "pull", began, time.monotonic(), **args)

    def report(self, with_updates: bool = False) -> pb.ReportReply:
        request = pb.ReportRequest(with_updates=with_updates)
        return self._call_once(messages.REPORT, request, pb.ReportReply)

    def abort(self, request: pb.AbortRequest) -> None:
        # An error's text is private, and gRPC may have reconnected since the stream began.
        with contextlib.suppress(OSError):
            self._config.credentials.check_server(self.address)
            self._call_once(messages.ABORT, request, pb.AbortReply)

    def _call_once(self, method: str, request: Any, reply_type: Any) -> Any:
        """Makes a unary call, which works even after the stream has ended."""
        serialize = type(request).SerializeToString
        call = self._channel.unary_unary(method, serialize, reply_type.FromString)
        try:
            metadata = self._config.credentials.metadata
            return call(request, timeout=_REPORT_SECONDS, metadata=metadata)
        except grpc.RpcError as e:
            raise service_error(self.address, e) from None

    def abandon(self) -> None:
        """Ends the stream as if it had broken."""
        if self._reader is not None:
            self._call.cancel()
            self._close_sockets()

    def close(self) -> None:
        """Ends the stream after what is queued has been sent. May be called twice."""
        if self._closed:
            return
        self.flush()
        self._closed = True
        with self._changed:
            # What is in the background leaves now, but no slice that waits for its turn.
            self._in_order.extend((*self._background, None))
            self._background.clear()
            self._changed.notify()
        if self._reader is not None:
            if threading.current_thread() is not self._reader:
                self._reader.join(_FLUSH_SECONDS)
            self._call.cancel()
        self._close_sockets()
        self._channel.close()

    def _messages(self) -> Iterator[bytes]:
        """Yields what goes over gRPC, and sends all else on the socket."""
        # The reader sets it when the service has answered, or when the stream has ended without.
        if not (self._has_chosen.wait(_ANSWER_SECONDS) or self._is_answered):
            # The handshake has not been sent yet, so the session can safely open another stream.
            self._call.cancel()
        self._has_chosen.wait()
        if self._sockets is not None:
            yield self._key
        while (message := self._next()) is not None:
            data, began = data_of(message), time.monotonic()
            preamble = message.preamble if isinstance(message, SliceMessage) else b""
            if data is None and preamble:
                # The slice is no longer needed, but the messages before it are.
                message = data = b""
            if data is not None:
                self._sends.take(len(data))
                if self._sockets is None:
                    yield messages.joined(data)
                else:
                    try:
                        with self._sending:
                            self._sockets[0].send(preamble, data)
                    except OSError:
                        # The thread that reads comes to know why.
                        self._close_sockets()
                        return
                if self._timeline is not None and isinstance(message, SliceMessage):
                    args = {**message.urgency._asdict(), "bytes": message.nbytes}
                    self._timeline.record(message.name, "push", began, time.monotonic(), **args)
            elif isinstance(message, SliceMessage):
                self.acknowledge(message.nbytes)
            # What is sent may be large, and the next message may be long in coming.
            del message, data
        if self._sockets is not None:
            self._sockets[0].end()

    def _next(self) -> Outgoing | None:
        """Waits for the next message; returns `None` when all has been sent."""
        with self._changed:
            self._is_busy = False
            while not (self._ahead or self._in_order or self._slices.is_ready):
                if self._background and self._state_bytes < self._state_credit():
                    buffer = self._background.popleft()
                    self._state_bytes += len(buffer)
                    return buffer
                self._changed.wait()
            if self._ahead:
                return self._ahead.popleft()
            if self._in_order:
                self._is_busy = True
                return self._in_order.popleft()
            return self._slices.take()[0]

    def _state_credit(self) -> int:
        """Returns how many bytes of a state may be unacknowledged; a long link needs more."""
        up = self._sockets[0] if self._sockets else None
        return messages.STATE_CREDIT_BYTES * (len(up) if isinstance(up, StripedSender) else 1)

    def _choose(self) -> None:
        """Connects to where the service listens for sockets, if it can be reached there."""
        offered = dict(self._call.initial_metadata() or ()).get(SOCKET_OFFER)
        self._is_answered = True
        try:
            # The stream is now bound to one connection, and has sent no message yet.
            self._config.credentials.check_server(self.address)
        except OSError as e:
            self._call.cancel()
            if isinstance(e, ForeignPortError):
                raise
            self._warn_once("owner", f"reconnects, because it cannot check a port's owner: {e}")
            return
        # Without an offer, the stream has ended already.
        if offered is None or self._config.transport == "grpc":
            return
        offer = pb.SocketOffer.FromString(offered)
        host, port = host_of(self.address), offer.port
        made: list[MessageSocket] = []
        try:
            tls = self._config.credentials.tls_context(serves=False)
            for greeting in (offer.key + direction for direction in DIRECTIONS):
                seconds = (_SOCKET_SECONDS, Connection._accept_seconds)
                made.append(MessageSocket.connect(host, port, greeting, tls, *seconds))
            made[1].await_let_in(_SOCKET_SECONDS)
            self._time_messages(made[0])
            state, is_within_host = made[0].measure(), made[0].is_within_host
        except (OSError, CredentialsError) as e:
            for one in made:
                one.close()
            if isinstance(e, TimeoutError):
                Connection._accept_seconds = _ACCEPT_AGAIN_SECONDS
            why = f"port {port} of {host} cannot be reached: {e}"
            self._warn_once("socket", f"exchanges values over gRPC, which is slower: {why}")
            return
        sockets: _Sockets = made[0], made[1]
        fixed = self._fixed_connections
        # A stream whose gradients are in shared memory carries only small messages.
        is_shared = is_within_host and self._config.transport != "tcp"
        has_cores = not is_shared and threads_per_stream(self._config.num_workers - 1) > 1
        is_striped = fixed > 1 if fixed else state.is_far or has_cores
        if is_striped:
            further = FurtherConnections(host, offer, tls, self._config, fixed, self._warn_once)
            sockets = further.stripe(*made)
        up, down = sockets
        up.share_link(self._config.num_workers - 1)
        if self._config.credit_bytes:
            up.limit_unsent()
        striped = STRIPED + round(1e6 * state.min_rtt_seconds).to_bytes(4, "little")
        self._key, self._sockets = offer.key + (striped if is_striped else b""), (up, down)
        if self._closed or not self._call.is_active():
            self._close_sockets()

    def _time_messages(self, up: MessageSocket) -> None:
        """Measures the round trip past any proxy. Only repeated delays rule out a busy host."""
        with contextlib.suppress(ServiceError):
            for _ in range(0 if is_loopback(host_of(self.address)) else _ROUND_TRIPS):
                began = time.monotonic()
                self._call_once(messages.BEAT, pb.BeatRequest(incarnation=1), pb.BeatReply)
                up.message_rtt_seconds = time.monotonic() - began
                if not up.measure().is_estimate:
                    return

    def check_delivery(self, reachable_since: float) -> None:
        """Ends the stream if a connection is silent, although heartbeats reach its host."""
        ends = [[end] if isinstance(end, MessageSocket) else end for end in self._sockets or ()]
        with contextlib.suppress(OSError):
            silent = max((one.measure().silent_seconds for end in ends for one in end), default=0)
            if min(silent, time.monotonic() - reachable_since) > _SILENT_SECONDS:
                why = f"a connection has delivered nothing for {silent:.0f} s; check the firewalls"
                self._warn_once("silent", f"reconnects to {self.address}, because {why}")
                self.abandon()

    def _handle(self, data: bytes | memoryview | Parts) -> None:
        self._receives.take(len(data))
        if isinstance(data, Parts):
            self._on_message(data.header, data.buffers)
        else:
            self._on_message(*messages.decode(pb.ToWorker, data))
        self._reading_since = time.monotonic()

    def _close_sockets(self) -> None:
        for one in self._sockets or ():
            one.close()

    def _read(self) -> None:
        code: grpc.StatusCode | None = grpc.StatusCode.OK
        try:
            try:
                self._choose()
            finally:
                self._has_chosen.set()
            self._reading_since = time.monotonic()
            if self._sockets is not None:
                _, down = self._sockets
                self._socket_reader = SocketReader(
                    down, self._handle, self._destination, self.flush
                )
                try:
                    self._socket_reader.run()
                except TimeoutError:
                    # A message stands still, of which the service knows nothing.
                    self._call.cancel()
                except OSError:
                    pass  # gRPC comes to know why.
                finally:
                    # A reference cycle would keep the sockets' buffers until a full collection.
                    self._socket_reader = None
                    # If only this direction has broken, the aggregator may not know it yet.
                    self._close_sockets()
            # After sockets, gRPC only tells how the stream has ended.
            for data in self._call:
                self._handle(data)
            error = ServiceError(
                f"The aggregator at {self.address} closed the stream before the end of "
                "the job. Check the aggregator's log."
            )
        except grpc.RpcError as e:
            code = e.code()
            error = service_error(self.address, e)
            # The error is the call itself, so its traceback is another reference cycle.
            e.__traceback__ = None
        except ForeignPortError as e:
            code = grpc.StatusCode.PERMISSION_DENIED
            error = ServiceError(f"Will not connect to the aggregator at {self.address}. {e}")
        except Exception as e:  # noqa: BLE001 - this thread's errors belong to the training thread
            code = None
            error = ServiceError(f"{type(e).__name__} while reading from {self.address}: {e}")
        if not self._closed:
            self._on_lost(self, error, code)


def data_of(message: Outgoing) -> Sent | None:
    """Returns what travels, which may be made only now; `None` if nothing does."""
    if not isinstance(message, SliceMessage):
        return message
    if message.is_vain():
        return None
    return message.data() if callable(message.data) else message.data


def _size(message: Outgoing) -> int:
    """Returns how large a message is at most."""
    if isinstance(message, SliceMessage) and callable(message.data):
        return message.nbytes
    return len(message.data if isinstance(message, SliceMessage) else message)


def service_error(address: str, error: grpc.RpcError) -> ServiceError:
    """Returns what gRPC says in this package's words."""
    code, details = error.code(), error.details()
    if code == grpc.StatusCode.UNAVAILABLE:
        return ServiceError(f"Lost the connection to the aggregator at {address} ({details}).")
    found = ServiceError(f"The aggregator at {address} refused: {code.name}: {details}")
    found.is_rejection = code == grpc.StatusCode.INVALID_ARGUMENT
    return found
