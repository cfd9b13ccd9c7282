"""The real service of a simulated host; only gRPC and sockets are replaced."""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import grpc

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.server import AggregatorServer, max_calls
from tf_syncdist.aggregation.shards import Shards
from tf_syncdist.aggregation.voucher import Voucher
from tf_syncdist.aggregation.workers.limits import DEFAULT_LIMITS
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.control.late_aggregators import DelayMeter
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.call_guard import Refusals

from .network import KEY, Ended, Network, Pipe, RpcError
from .watch import WatchedJob
from .world import Process

_WORKER_BYTES = 2**30
_LOOK_SECONDS = 0.2


class OrderedSet(dict):
    """A set that iterates in the order of insertion, not in that of memory addresses."""

    def add(self, item: object) -> None:
        self[item] = None

    def discard(self, item: object) -> None:
        self.pop(item, None)


class Server(AggregatorServer):
    """What serves on a host.

    Args:
        network: The network.
        process: Its process.
        on_end: Ends that when the service is done; is told whether a job is left unfinished.
    """

    def __init__(self, network: Network, process: Process, on_end: Callable[[bool], None]) -> None:
        world = network.world
        self._network, self._process = network, process
        say = world.printer(process)
        self._alarm, self._stopped = world.threading.Event(), world.threading.Event()

        def new_job(hello: pb.Hello) -> Job:
            shard = Shard(hello, say, _WORKER_BYTES, clock=world.monotonic)
            return WatchedJob(network, shard, self._alarm.set, self.shards.failed)

        self.shards, self.before_loss = Shards(new_job), lambda worker: None
        self._voucher = Voucher(network)
        self._delay_meter = DelayMeter(world.now + process.clock_offset, 0.0)
        self.limits = DEFAULT_LIMITS._replace(worker_bytes=_WORKER_BYTES)
        self._max_calls = max_calls(self.limits._replace(waiting_streams=0))
        self.refusals = Refusals(say)
        self.streams = OrderedSet()
        self.sockets = Port()
        world.start(self._tick, process)
        world.start(functools.partial(self._main, on_end), process)

    def _main(self, on_end: Callable[[bool], None]) -> None:
        """Does what the main thread of `tf_syncdist.aggregator` does."""
        while not self.shards.failure and not self.shards.wait(_LOOK_SECONDS):
            pass
        self._network.world.say(self._process.name, "ends")
        on_end(not self.shards.is_over and any(job.is_unfinished for job in self.shards))

    def answer(self, request: Any) -> Any:
        """Answers a unary call."""
        if isinstance(request, pb.AbortRequest):
            return self._abort(request, None)
        if isinstance(request, pb.ReportRequest):
            return self._report(b"", None)
        # Size costs nothing in this network, and copying these bytes a tenth of a job's time.
        request.ClearField("padding")
        # Sockets for heartbeats have tests of their own in transport/.
        request.ClearField("wants_socket")
        return self._beat(request.SerializeToString(), None)

    def crowd(self, seconds: float) -> None:
        """Leaves no room for streams that have yet to send `Hello`, for some time."""

        def allow(count: int) -> None:
            self.limits = self.limits._replace(waiting_streams=count)

        allow(0)
        self._network.world.at(seconds, lambda: allow(DEFAULT_LIMITS.waiting_streams))

    def visit(self, hello: pb.Hello, seconds: float) -> None:
        """Lets a process of another job come, which ends after some time."""
        try:
            job, outbox = self.shards.join(hello)
        except Refused as e:
            self._network.world.say(self._process.name, f"refused a visitor: {e}")
            return
        self._network.world.sleep(seconds)
        job.lost(hello.worker, "it was ended", outbox)

    def open(self, host: int, down: Pipe) -> Pipe:
        """Opens a stream from a worker's machine; returns the pipe on which the worker sends."""
        call = Call(self._network, down, f"host {host}", self.sockets)
        self._network.world.start(functools.partial(self._serve, call), self._process)
        return Pipe(self._network, (host, self._process.host), self._process, call.receive)

    def _serve(self, call: Call) -> None:
        try:
            if len(self.streams) >= self._max_calls:
                call.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!")
            for message in self._train(call.requests(), call):
                call.down.send(message)
            call.down.send(Ended(grpc.StatusCode.OK))
        except RpcError as e:
            call.down.send(Ended(e.code(), e.details()))


class Call:
    """A stream on gRPC's side, and the two sockets on which it goes on."""

    def __init__(self, network: Network, down: Pipe, peer: str, port: Port) -> None:
        self.down = down
        self._port = port
        self._peer = peer
        self._arrived = network.world.queue.SimpleQueue()
        self._callbacks: list[Callable[[], None]] = []
        self._has_ended = False

    def receive(self, message: bytes | Ended) -> None:
        """Takes what comes from the worker."""
        self._arrived.put(message)
        is_broken = isinstance(message, Ended) and message.code is not grpc.StatusCode.OK
        if is_broken and not self._has_ended:
            self._has_ended = True
            for callback in self._callbacks:
                callback()

    def requests(self) -> Iterator[bytes]:
        """Yields what comes until the stream ends; raises if it breaks."""
        while not isinstance(message := self._arrived.get(), Ended):
            yield message
        if message.code is not grpc.StatusCode.OK:
            raise RpcError(*message)

    # gRPC's `ServicerContext`.

    def peer(self) -> str:
        return self._peer

    def send_initial_metadata(self, metadata: object) -> None:
        """Lets the worker come to the port at once."""
        socket = Socket(self)
        self._port.on_sockets(socket, socket)

    def add_callback(self, callback: Callable[[], None]) -> bool:
        self._callbacks.append(callback)
        return not self._has_ended

    def cancel(self) -> None:
        self.receive(Ended(grpc.StatusCode.CANCELLED))
        self.down.send(Ended(grpc.StatusCode.CANCELLED))

    def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise RpcError(code, details)


class Socket:
    """Both directions of `MessageSocket`."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._requests = call.requests()

    def receive(self) -> bytes | None:
        try:
            return next(self._requests, None)
        except RpcError:
            return None

    def send(self, message: Any) -> None:
        self._call.down.send(message)

    def send_now(self, *given: Any) -> bool:
        for message in given:
            self._call.down.send(message)
        return True

    def limit_unsent(self) -> None:
        pass

    def share_link(self, connections: int) -> None:
        pass

    def close(self) -> None:
        pass


class Port:
    """What `SocketPort` is to a stream: it names a key, and at once the worker comes with it."""

    port = 1
    on_sockets: Callable[..., None]

    def expect(self, on_sockets: Callable[..., None]) -> bytes:
        self.on_sockets = on_sockets
        return KEY

    def forget(self, key: bytes) -> None:
        pass
