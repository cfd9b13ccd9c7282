"""Errors that nobody expects, in the service and in a worker's threads."""

import contextlib
import functools
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import tf_syncdist
from tf_syncdist import cutoff
from tf_syncdist.aggregation.coordination.collective_host import CollectiveHost
from tf_syncdist.aggregation.notices import Notices
from tf_syncdist.aggregation.reduce.slice_sums import DenseSlice
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cluster.ports import reserve_ports
from tf_syncdist.cluster.service_process import ChildAggregator
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.errors import ServiceError
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session import reconnection
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire import message_socket

from .conftest import Service, Worker, hosts
from .steps import all_reduce, start

Serve = Callable[..., Service]

RUNS = 8


class Failing:
    """Lets a method fail when it is called for the `first` time, and for so many `times`."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, first: int, times: int = 1
    ) -> None:
        self._method, self._first, self._left = getattr(owner, name), first, times
        monkeypatch.setattr(owner, name, lambda *args, **kwargs: self(*args, **kwargs))

    def __call__(self, *args: object, **kwargs: object) -> object:
        self._first -= 1
        if self._first < 0 < self._left:
            self._left -= 1
            raise MemoryError("of the test")
        return self._method(*args, **kwargs)

    @property
    def has_failed(self) -> bool:
        return not self._left


@pytest.mark.parametrize("machines", [1, 3])
@pytest.mark.parametrize(
    ("owner", "name", "first"),
    [
        (DenseSlice, "finish", 2),
        (DenseSlice, "add", 3),
        (Rounds, "finish", 4),
        (Rounds, "contribute", 5),
        (CollectiveHost, "close_ready", 0),
        (Notices, "look", 1),
    ],
    ids=lambda given: getattr(given, "__name__", None),
)
def test_a_job_goes_on_after_an_error_of_its_service(
    serve: Serve,
    monkeypatch: pytest.MonkeyPatch,
    owner: type,
    name: str,
    first: int,
    machines: int,
) -> None:
    service = serve(3) if machines == 1 else hosts(serve, 3)
    # Otherwise a pause of this process breaks a connection, and rounds continue without a worker.
    service.config = service.config._replace(min_workers=3)
    workers = service.workers()
    failing = Failing(monkeypatch, owner, name, first)
    # An error during the initial broadcast costs gradients; the next test covers that case.
    synchronized = threading.Barrier(3, timeout=60)

    def program(index: int) -> None:
        worker, site = workers[index], workers[index].site()
        worker.do_run(site, compute=synchronized.wait)
        worker.do_runs(site, RUNS - 1)
        worker.session.collectives.barrier(Collective("metrics").at(RUNS))
        # What is only done now and then fails later.
        while not failing.has_failed:
            worker.do_run(site)

    if name == "look":
        service.until(lambda: failing.has_failed)
    service.together(*(lambda i=i: program(i) for i in range(3)))
    most = max(worker.controller.run for worker in workers)
    service.together(*(lambda w=w: w.do_runs(w.site(), most - w.controller.run) for w in workers))
    assert failing.has_failed
    assert len({worker.bytes for worker in workers}) == 1
    assert sum(worker.counts[0] for worker in workers) == 3 * most


@pytest.mark.parametrize("machines", [1, 3])
def test_a_worker_warns_if_an_error_interrupts_the_initial_broadcast(serve, machines):
    service = serve(3) if machines == 1 else hosts(serve, 3)
    service.config = service.config._replace(min_workers=3)
    *punctual, late = workers = service.workers()
    receive, has_caught_up = late.session.states.receive_variables, threading.Event()

    def receive_after_error(*args):
        late.session.states.receive_variables = receive
        service.until(lambda: all(worker.modes for worker in punctual))
        service.servers[0].job.fail(MemoryError("injected"))
        service.until(lambda: any("reconnected" in text for text in service.notices[2]))
        return receive(*args)

    def train(worker):
        worker.do_runs(worker.site(), RUNS)
        if worker is late:
            has_caught_up.set()
        worker.answer(has_caught_up)

    late.session.states.receive_variables = receive_after_error
    service.together(*(functools.partial(train, worker) for worker in workers))
    assert len({worker.bytes for worker in workers}) == 1
    assert [worker.counts[0] == RUNS for worker in workers] == [True, True, False]
    warnings = [sum("missed the broadcast" in text for text in w.notices) for w in workers]
    assert warnings == [0, 0, 1]


def test_a_service_that_fails_again_and_again_ends_the_job_with_the_reason(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(2)
    workers = service.workers()
    Failing(monkeypatch, Rounds, "finish", 1, times=1000)

    def fail(index: int) -> None:
        with pytest.raises(ServiceError, match="times within a minute.*MemoryError: of the test"):
            workers[index].do_runs(workers[index].site(), RUNS)

    service.together(lambda: fail(0), lambda: fail(1))
    assert "MemoryError: of the test" in service.servers[0].shards.failure


def test_a_service_waits_for_the_workers_of_a_job_that_begins_anew(serve: Serve) -> None:
    service = serve(2)
    for session in service.sessions():
        session.cancel(ServiceError("It does not come back so soon."))
    service.servers[0].job.fail(MemoryError("of the test"))
    assert not service.servers[0].shards.wait(0.01)


# Lets a method of the service's process fail as long as a file is there.
_FAILING = """
import os
from tf_syncdist.aggregation.job import Job
from tf_syncdist.transport.wire.message_socket import MessageSocket

def fail(*args, method={place}, **kwargs):
    if not os.path.exists({flag!r}):
        return method(*args, **kwargs)
    if {once}:
        os.remove({flag!r})
    raise MemoryError("of the test")

{place} = fail
"""


@pytest.mark.parametrize("once", [True, False])
@pytest.mark.parametrize("place", ["Job._after", "MessageSocket.receive"])
@pytest.mark.usefixtures("one_connection")
def test_errors_of_a_service_that_is_a_process(place: str, once: bool, tmp_path: Path) -> None:
    flag = tmp_path / "flag"
    failing = _FAILING.format(place=place, flag=str(flag), once=once)
    (tmp_path / "sitecustomize.py").write_text(failing)
    have_begun = threading.Barrier(2, flag.touch, timeout=60)

    def train(worker: Worker) -> None:
        site = worker.site()
        worker.do_runs(site, 2)
        have_begun.wait()
        ends = pytest.raises(ServiceError, match="MemoryError: of the test")
        with contextlib.nullcontext() if once else ends:
            worker.do_runs(site, RUNS)

    with contextlib.ExitStack() as stack:
        address = f"127.0.0.1:{stack.enter_context(reserve_ports(1))[0]}"
        events: list[str] = []
        # The child must import the same package as this test, which may not be the installed one.
        package_root = Path(tf_syncdist.__file__).parents[1]
        variables = {"PYTHONPATH": f"{tmp_path}{os.pathsep}{package_root}"}
        child = ChildAggregator(address, False, variables=variables, on_event=events.append)
        stack.callback(child.close)
        policy = serialize(cutoff.FullSync())
        config = SessionConfig((address,), 0, 2, policy, transport="tcp", min_workers=2)
        sessions = [Session(config._replace(worker=w), print) for w in range(2)]
        workers = [Worker(stack.enter_context(contextlib.closing(one))) for one in sessions]
        Service.together(*(functools.partial(train, worker) for worker in workers))
    if once:
        assert not flag.exists() and not events
        assert workers[0].bytes == workers[1].bytes


def test_an_error_in_a_thread_of_a_worker_reaches_its_program(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, _ = serve(2).workers()
    Failing(monkeypatch, reconnection, "reach", 0)
    worker.session.connections[0].abandon()
    with pytest.raises(ServiceError, match="connection to the job raised MemoryError: of the test"):
        worker.do_run(worker.site())


@pytest.mark.usefixtures("one_connection")
def test_a_stream_is_opened_anew_where_a_message_stands_still(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Else one may do all runs alone meanwhile, and then give its variables to nobody.
    service = serve(2, transport="tcp", min_workers=2)
    workers = service.workers()
    receive = message_socket.MessageSocket.receive
    stalled: list[int] = []

    def stall(self: message_socket.MessageSocket, place: object = None, *args: object) -> object:
        # Only workers say where a payload belongs.
        if place is not None and not stalled:
            stalled.append(1)
            raise TimeoutError("the rest of a message did not come within 60 s")
        return receive(self, place, *args)

    monkeypatch.setattr(message_socket.MessageSocket, "receive", stall)
    service.together(*(lambda w=w: w.do_runs(w.site(), RUNS) for w in workers))
    assert stalled and len({worker.bytes for worker in workers}) == 1


def test_a_failed_allocation_does_not_drop_a_gradient(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second gradient arrives while the service is still logging the error."""
    first, second = sessions = serve(2, transport="tcp").sessions()
    start(sessions)
    allocate, has_failed = DenseSlice.__init__, threading.Event()

    def fail_once(*args: object) -> None:
        if not has_failed.is_set():
            has_failed.set()
            raise MemoryError("injected")
        allocate(*args)

    def send_second() -> float:
        assert has_failed.wait(10)
        time.sleep(0.2)
        return all_reduce(second, 1, 10.0)

    monkeypatch.setattr(DenseSlice, "__init__", fail_once)
    logger = logging.getLogger("tf_syncdist")
    monkeypatch.setattr(logger, "handle", lambda _: time.sleep(1.0))
    assert Service.together(lambda: all_reduce(first, 1, 1.0), send_second) == [11.0, 11.0]
