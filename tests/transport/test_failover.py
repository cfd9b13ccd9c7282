"""Failover and recovery with real threads and sockets, under conditions that once broke them."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

import grpc
import pytest

from tf_syncdist.aggregation import server
from tf_syncdist.aggregation.workers.limits import DEFAULT_LIMITS
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.errors import SyncDistError
from tf_syncdist.transport.wire import messages

from .conftest import Service, hosts
from .steps import hold_back, start, step_all, stop_first_machine, train

Serve = Callable[..., Service]


@contextlib.contextmanager
def waiting_streams(address: str, count: int) -> Iterator[None]:
    """Holds streams open that have not sent `Hello` yet, as workers do that connect at once."""
    done = threading.Event()

    def nothing() -> Iterator[bytes]:
        done.wait(30)
        yield from ()

    with contextlib.ExitStack() as stack:
        stack.callback(done.set)
        for _ in range(count):
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
            channel = stack.enter_context(grpc.insecure_channel(address, options))
            call = channel.stream_stream(messages.TRAIN)(nothing())
            stack.callback(call.cancel)
            call.initial_metadata()
        yield


def test_a_busy_standby_is_tried_again(serve: Serve) -> None:
    service = hosts(serve, 3)
    lost, *survivors = sessions = service.sessions()
    start(sessions)
    standby = service.servers[1]
    with waiting_streams(service.config.standbys[1].address, standby.limits.waiting_streams):
        stop_first_machine(service, lost)
        service.until(lambda: standby.refusals.counts().get("stream too many", 0) >= 4)
    step_all(survivors, 1)
    assert [s.first.terms.standby for s in survivors] == [1, 1]


def test_a_job_of_the_largest_size_survives_a_failover(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight workers stand for 1,000. After the failover, one service hosts two shards."""
    monkeypatch.setattr(server, "MAX_WORKERS", 8)
    monkeypatch.setattr(server, "_SPARE_THREADS", 4)
    limits = DEFAULT_LIMITS._replace(waiting_streams=0)
    service = serve(8, shards=3, limits=limits, transport="tcp", detection_seconds=20.0)
    for one in service.servers:
        # The pools have their size now. Streams must not be rejected for another reason.
        one.limits = one.limits._replace(waiting_streams=DEFAULT_LIMITS.waiting_streams)
    addresses = service.config.addresses
    standbys = tuple(map(Standby, addresses, [(0,), (1, 2, 3), (4, 5, 6, 7)]))
    service.config = service.config._replace(addresses=addresses[:1], standbys=standbys)
    lost, *survivors = workers = service.workers()
    train(workers)
    assert all(len(worker.session.shards) == 3 for worker in workers)

    stop_first_machine(service, lost.session)
    service.be_impatient(timeout_seconds=30.0)
    train(survivors)
    assert [worker.counts[0] for worker in survivors] == [2] * 7


class Proxy:
    """Forwards some ports from 127.0.0.2 to 127.0.0.1, like a sidecar."""

    def __init__(self, *ports: int) -> None:
        self._is_stopped = False
        self._sockets = [socket.create_server(("127.0.0.2", port)) for port in ports]
        for listener, port in zip(self._sockets[:], ports, strict=True):
            threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()

    def stop(self) -> None:
        """Closes every connection with a FIN, and refuses new ones."""
        self._is_stopped = True
        for one in self._sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket, port: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                pair = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                self._sockets += pair
                for ends in (pair, pair[::-1]):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and not self._is_stopped:
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


def test_a_proxy_that_stops_does_not_split_the_job(serve: Serve) -> None:
    service = hosts(serve, 3)
    first, (own, *others) = service.servers[0], service.config.standbys
    proxy, address = Proxy(first.port, first.sockets.port), f"127.0.0.2:{first.port}"
    through = {"addresses": (address,), "standbys": (own._replace(address=address), *others)}
    workers = [service.worker(0), service.worker(1, **through), service.worker(2, **through)]
    train(workers)
    proxy.stop()
    outcomes = train(workers)
    members = [sorted(outcome.members) for outcome in outcomes]
    assert len({o.weights for o in outcomes}) == 1, f"step 2 was completed by each of {members}"


@pytest.mark.parametrize("old_size", [3, 4])
def test_a_leftover_worker_does_not_end_a_newer_job(serve: Serve, old_size: int) -> None:
    service = hosts(serve, 3)
    leftover, *killed = old = [service.session(w, num_workers=old_size) for w in range(old_size)]
    start(old)
    leftover_gate, *gates = map(hold_back, old)
    service.restart(0)
    for session, gate in zip(killed, gates, strict=True):
        session.cancel(SyncDistError("killed"))
        gate.set()
        session.close()
    service.restart(0)

    sessions = service.sessions()
    start(sessions)
    gates = [hold_back(session) for session in sessions]
    service.restart(0)
    leftover_gate.set()
    service.until(lambda: service.servers[0].job is not None)
    for gate in gates:
        gate.set()
    assert step_all(sessions, 1) == [111.0] * 3
