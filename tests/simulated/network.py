"""A simulated network: connections that keep their order, whatever becomes of the packets."""

import concurrent.futures
import functools
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, Protocol

import grpc

from tf_syncdist.errors import AggregatorUnreachableError, ServiceError
from tf_syncdist.propagation.policies import MAX_CREDIT_BYTES
from tf_syncdist.propagation.queue import Acknowledging, CreditQueue
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Outgoing, data_of, service_error
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.message_socket import LET_IN
from tf_syncdist.transport.wire.messages import Parts

from .world import Process, World

# TCP sends again what is not confirmed, each time after twice as long; gRPC gives up after 20 s.
_FIRST_RETRY_SECONDS, _MOST_RETRY_SECONDS = 0.2, 20.0
_POLL_SECONDS = 0.1

# By which a service knows who comes to its port.
KEY = b"key"


class Host(Protocol):
    """A machine, as far as others know it.

    Attributes:
        index: Its number.
        service: The process that serves there.
        server: What that does.
    """

    index: int
    service: Process
    server: Any


class Ended(NamedTuple):
    """The last message of a direction: how a stream has ended."""

    code: grpc.StatusCode
    details: str = ""


class RpcError(grpc.RpcError):
    """What gRPC raises."""

    def __init__(self, code: grpc.StatusCode, details: str = "") -> None:
        super().__init__(f"{code.name}: {details}")
        self.code, self.details = lambda: code, lambda: details


class Network:
    """Says which machines reach each other, and how long that takes.

    Attributes:
        hosts: The host at each address.
        sessions: Every process of a worker that has connected, and its session, by its incarnation.
        slow: Machines whose packets take long, and how many seconds at most.
    """

    metadata = ()

    def __init__(self, world: World) -> None:
        self.world = world
        self.hosts: dict[str, Host] = {}
        self.sessions: dict[int, tuple[Process, Any]] = {}
        self.slow: dict[int, float] = {}
        # Two groups, and whether nothing passes from the second to the first one either.
        self._cuts: list[tuple[frozenset[int], frozenset[int], bool]] = []
        self._lost: set[int] = set()
        self._connections: list[Connection] = []

    def cut(
        self, some: Collection[int], others: Collection[int], both_ways: bool = True
    ) -> Callable[[], None]:
        """Lets nothing pass between two groups of machines; returns what mends that."""
        one = (frozenset(some), frozenset(others), both_ways)
        self._cuts.append(one)
        return lambda: self._cuts.remove(one)

    def lose(self, host: int) -> None:
        """Takes a machine away for good."""
        self._lost.add(host)

    def break_connections(self, process: Process) -> None:
        """Breaks all connections that a process has opened."""
        for connection in list(self._connections):
            if connection.process is process:
                connection.abandon()

    def close_connections_to(self, host: int) -> None:
        """Closes the connections from other machines to a service, without an error."""
        for connection in list(self._connections):
            if connection.host.index == host != connection.process.host:
                connection.close_both_ends()

    @property
    def is_whole(self) -> bool:
        """Whether no link is cut."""
        return not self._cuts

    def are_apart(self, one: int, other: int) -> bool:
        """Returns whether two machines cannot connect to each other."""
        return self.loses(one, other) or self.loses(other, one)

    def loses(self, one: int, other: int) -> bool:
        """Returns whether nothing passes from one machine to another."""
        if one in self._lost or other in self._lost:
            return True
        for some, others, both_ways in self._cuts:
            if (one in some and other in others) or (both_ways and other in some and one in others):
                return True
        return False

    def delay(self, one: int, other: int) -> float:
        """Returns how long a packet takes."""
        if one == other:
            return 0.0001
        dice = self.world.random.random()
        slow = max(self.slow.get(one, 0.0), self.slow.get(other, 0.0))
        # Most are quick, and some are overtaken by many others.
        return slow * dice + (0.0005 if dice < 0.6 else 0.1 * (dice - 0.6) ** 2)

    # What the product asks for in place of gRPC and of sockets.

    def endpoint_of(self, address: str) -> str:
        """Stands for `heartbeat.endpoint_of`."""
        return address

    def answers(self, address: str, seconds: float) -> bool:
        """Stands for `heartbeat.answers`: a kernel answers whatever its processes do."""
        here, there = self.world.process.host, self.hosts[address].index
        if self.are_apart(here, there):
            self.world.sleep(seconds)
        return not self.are_apart(here, there)

    def check_server(self, address: str) -> None:
        """Stands for `Credentials.check_server`; simulated hosts have one account."""

    def channel(self, address: str, *_: object, **__: object) -> Channel:
        """Stands for `Credentials.channel`."""
        return Channel(self, address)

    def reach(
        self, address: str, seconds: float, _: object, __: object, is_vain: Callable[[], bool]
    ) -> Host:
        """Stands for `reach`: waits for the service."""
        world, here = self.world, self.world.process.host
        end = world.now + seconds
        while True:
            # Each attempt asks anew where a name leads.
            host = self.hosts[address]
            world.sleep(2 * self.delay(here, host.index))
            is_there = host.service.is_alive and host.service.suspended_until <= world.now
            if is_there and not self.are_apart(here, host.index):
                return host
            if world.now >= end or is_vain():
                raise AggregatorUnreachableError(f"Expected an aggregator at {address}.")
            world.sleep(min(_POLL_SECONDS, max(0.0, end - world.now)))

    def connect(self, *args: Any) -> Connection:
        """Stands for `Connection`."""
        made = Connection(self, *args)
        self._connections.append(made)
        return made

    def forget(self, connection: Connection) -> None:
        """Takes note that a connection has ended."""
        if connection in self._connections:
            self._connections.remove(connection)


class Channel:
    """A gRPC channel for single calls."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    def __enter__(self) -> Channel:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass

    def unary_unary(self, *_: object) -> Channel:
        return self

    def future(self, request: Any, timeout: float, **_: object) -> concurrent.futures.Future:
        """Makes the call on another thread."""
        future: concurrent.futures.Future = concurrent.futures.Future()

        def call() -> None:
            try:
                future.set_result(self(request, timeout))
            except RpcError as error:
                future.set_exception(error)

        self._network.world.start(call, self._network.world.process)
        return future

    def __call__(self, request: Any, timeout: float, **_: object) -> Any:
        network, world = self._network, self._network.world
        caller, end = world.process, world.now + timeout
        host = network.hosts[self._address]
        # There and back: a heartbeat is most of what happens while a job waits.
        world.sleep(2 * network.delay(caller.host, host.index))
        while (
            network.are_apart(caller.host, host.index) or host.service.suspended_until > world.now
        ):
            if world.now >= end:
                raise RpcError(grpc.StatusCode.DEADLINE_EXCEEDED)
            world.sleep(min(_POLL_SECONDS, max(0.0, end - world.now)))
        if not host.service.is_alive:
            raise RpcError(grpc.StatusCode.UNAVAILABLE)
        world.process = host.service
        try:
            reply = host.server.answer(request)
            if world.trace is not None:
                world.record(host.index, request.SerializeToString(), reply.SerializeToString())
            return reply
        except MemoryError as e:
            # As gRPC does with an error in a handler.
            raise RpcError(grpc.StatusCode.UNKNOWN) from e
        finally:
            world.process = caller


class Pipe:
    """One direction of a connection.

    Args:
        network: The network.
        ends: The machines that it begins and ends at.
        receiver: The process that it ends at.
        deliver: Called with each message that arrives.
    """

    def __init__(
        self,
        network: Network,
        ends: tuple[int, int],
        receiver: Process,
        deliver: Callable[[Any], None],
    ) -> None:
        self._network, self._ends = network, ends
        self._receiver, self._deliver = receiver, deliver
        self._arrives = 0.0
        self._held: list[Any] = []

    def send(self, message: Any) -> None:
        """Sends a message."""
        world = self._network.world
        if world.trace is not None:
            world.record(self._ends, message if isinstance(message, Ended) else _bytes_of(message))
        self._arrives = max(self._arrives, world.now + self._network.delay(*self._ends))
        world.at(
            self._arrives - world.now, functools.partial(self._arrive, message), self._receiver
        )

    def interrupt(self, message: Ended) -> None:
        """Delivers the end of the connection at once, also while the network is cut."""
        self._network.world.at(0.0, functools.partial(self._deliver, message), self._receiver)

    def _arrive(self, message: Any) -> None:
        if self._held:
            self._held.append(message)
        elif self._network.loses(*self._ends):
            self._held.append(message)
            self._retry_in(_FIRST_RETRY_SECONDS)
        else:
            self._deliver(message)

    def _retry_in(self, seconds: float) -> None:
        def retry() -> None:
            if not self._network.loses(*self._ends):
                held, self._held = self._held, []
                for message in held:
                    self._deliver(message)
            elif seconds > _MOST_RETRY_SECONDS:
                self._deliver(Ended(grpc.StatusCode.UNAVAILABLE, "timed out"))
            else:
                self._retry_in(2 * seconds)

        self._network.world.at(seconds, retry, self._receiver)


def _bytes_of(message: bytes | Parts) -> bytes:
    return bytes(messages.joined(message))


class Connection:
    """What `transport.connection.Connection` is to a session: a worker's stream to a service."""

    is_sending = False

    def __init__(
        self,
        network: Network,
        address: str,
        host: Host,
        _: object,
        __: object,
        ___: object,
        on_message: Callable[[pb.ToWorker, memoryview], None],
        on_lost: Callable[..., None],
        *others: object,
    ) -> None:
        self.address, self.host = address, host
        self._network, self._world = network, network.world
        self.process = network.world.process
        self._on_message, self._on_lost = on_message, on_lost
        self._is_closed = self._has_ended = False
        self._postponed: list[bytes] = []
        self._background: list[Outgoing] = []
        self._slices = CreditQueue(MAX_CREDIT_BYTES)
        self.acknowledging = Acknowledging(MAX_CREDIT_BYTES)
        here, there = self.process.host, host.index
        down = Pipe(network, (there, here), self.process, self._receive)
        self._up = host.server.open(here, down)
        self.process.on_end.append(self._end)
        broken = Ended(grpc.StatusCode.UNAVAILABLE, "the aggregator's process has ended")
        host.service.on_end.append(lambda: down.send(broken))

    def start(self, first: bytes) -> None:
        """Goes to the service's port as soon as that is named."""
        self._up.send(KEY)
        self.send(first)

    def report(self, with_updates: bool = False) -> pb.ReportReply:
        return self._call_once(pb.ReportRequest())

    def check_delivery(self, reachable_since: float) -> None:
        """A simulated stream has no kernel whose statistics it could check."""

    def abort(self, request: pb.AbortRequest) -> None:
        self._call_once(request)

    def _call_once(self, request: Any) -> Any:
        try:
            return Channel(self._network, self.address).unary_unary()(request, timeout=10.0)
        except RpcError as error:
            raise ServiceError(str(error)) from None

    def send_state(self, message: Outgoing) -> None:
        self._background.append(message)
        self._world.at(0.0005, self._send_next, self.process)

    def send_slice(self, message) -> None:
        """Queues a slice for a moment, so that other messages and urgent slices overtake it."""
        self._slices.put(message.urgency, 0, message)
        self._world.at(0.0005, lambda: self._post(self._slices.take()[0]), self.process)

    def acknowledge(self, nbytes: int, state_bytes: int = 0) -> None:
        pass

    def send(self, message: Outgoing) -> None:
        for one in (*self._postponed, message):
            self._post(one)
        self._postponed.clear()

    def _post(self, message: Outgoing) -> None:
        if not self._has_ended and not self._is_closed:
            data = data_of(message)
            if data is not None:
                self._up.send(messages.joined(data))

    def _send_next(self) -> None:
        self._post(self._background.pop(0))

    def send_ahead(self, message: bytes) -> None:
        self._post(message)

    def postpone(self, message: bytes, is_awaited: bool, limit: int = 200) -> None:
        self._postponed.append(message)
        if len(self._postponed) >= limit:
            self.flush()

    def flush(self) -> None:
        if self._postponed:
            self.send(self._postponed.pop())

    def read_here(self, seconds: float) -> bool:
        return False

    def abandon(self) -> None:
        if not self._has_ended:
            self._end()
            self._receive(Ended(grpc.StatusCode.CANCELLED, "abandoned"))

    def close_both_ends(self) -> None:
        """Closes the connection as a proxy does: each end sees the other one close it."""
        self._network.forget(self)
        self._up.interrupt(Ended(grpc.StatusCode.OK))
        closed = Ended(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        self._world.at(0.0, functools.partial(self._receive, closed), self.process)

    def stall(self) -> None:
        """Lets nothing arrive any more but its end, as where the sender's queue is long."""
        self._on_message = lambda *_: None

    def close(self) -> None:
        if not self._is_closed:
            self.flush()
            self._end(grpc.StatusCode.OK)
            self._is_closed = True

    def _end(self, code: grpc.StatusCode = grpc.StatusCode.CANCELLED) -> None:
        """Does what the system does when the process ends."""
        self._network.forget(self)
        if not self._has_ended and not self._is_closed:
            self._up.send(Ended(code))

    def _receive(self, message: bytes | Parts | Ended) -> None:
        if self._is_closed or self._has_ended:
            return
        if isinstance(message, Ended):
            self._has_ended = True
            error = service_error(self.address, RpcError(*message))
            lost = functools.partial(self._on_lost, self, error, message.code)
            self._world.start(lost, self.process)
        elif message != LET_IN:
            self._on_message(*messages.decode(pb.ToWorker, messages.joined(message)))
