"""The machine with the center is lost for good: the next one takes over, with the newest center."""

import functools
import threading
import time
from collections.abc import Callable

import numpy as np

from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.transport.session.session import Session

from ..faults.proxy import Proxy
from .conftest import hosts
from .test_center import SPECS, cut, model, opened, same

Serve = Callable[..., object]
ONE = [np.ones_like(v) for v in model(0)]


def with_center(serve: Serve, count: int, ps: int = 0) -> object:
    """Starts a job whose services hold a center, with one on each of some machines."""
    service = hosts(serve, count, ps=ps)
    service.config = service.config._replace(center=serialize(AsyncCenter()))
    return service


def lose(service: object, session: Session) -> None:
    """Ends a worker's machine, without a word."""
    service.servers[session.config.worker].close(grace_seconds=0)
    session.close()


def test_the_next_machine_gets_the_newest_center(serve: Serve) -> None:
    service = with_center(serve, 4)
    sessions = service.sessions()
    opened(service, sessions, cut())
    expected = model(0)
    for _ in range(2):
        left = sessions[1:]
        for session in (*sessions, left[0]):
            expected = [v + 1 for v in expected]
            assert same(session.center.mix(ONE)[0], expected)
        lose(service, sessions[0])
        # The one that had the newest center is not the first to ask.
        for session in reversed(left):
            expected = [v + 1 for v in expected]
            assert same(session.center.mix(ONE)[0], expected)
        service.until(lambda left=left: {s.chief for s in left} == {left[0].config.worker})
        sessions = left


def test_a_center_goes_with_a_job_that_has_begun_anew(serve: Serve) -> None:
    service = with_center(serve, 2)
    sessions = service.sessions()
    opened(service, sessions, cut())
    before = service.servers[0].job
    assert before.report().center_bytes
    before.fail(MemoryError("of the test"))
    assert same(sessions[1].center.mix(ONE)[0], [v + 1 for v in model(0)])
    service.until(lambda: not before.report().center_bytes)


def test_who_comes_back_begins_with_the_center_of_the_others(serve: Serve) -> None:
    service = with_center(serve, 3)
    sessions = service.sessions()
    opened(service, sessions, cut())
    port = service.servers[0].port
    lose(service, sessions[0])
    sessions[2].center.mix(ONE)
    newest = [v.copy() for v in sessions[1].center.mix(ONE)[0]]
    # Its machine is there again, with a service that knows nothing.
    service.servers[0] = AggregatorServer(port=port, on_event=service.events.append)
    again = service.session(0)
    assert again.came_again is not None
    assert same(again.center.open_center(SPECS, cut(), model(7))[0], newest)
    assert same(again.center.mix(ONE)[0], [v + 1 for v in newest])
    service.until(lambda: {s.chief for s in (again, *sessions[1:])} == {0})


def test_a_center_that_is_cut_off_does_not_go_on_beside_the_next_one(serve: Serve) -> None:
    service = with_center(serve, 3)
    service.config = service.config._replace(transport="grpc", detection_seconds=2.0)
    cable = Proxy(service.config.addresses[0])
    standbys = service.config.standbys
    beyond = (standbys[0]._replace(address=cable.address), *standbys[1:])
    first = service.session(0)
    others = [service.session(1, standbys=beyond), service.session(2, standbys=beyond)]
    opened(service, [first, *others], cut())
    stop = threading.Event()
    counts = [0, 0, 0]

    def work(session: Session) -> None:
        while not stop.is_set():
            session.center.mix(ONE)
            counts[session.config.worker] += 1
            time.sleep(0.002)

    def cut_off() -> None:
        try:
            cable.cut()
            # Worker 0 reaches its own service all the time, and comes to the others in the end.
            old, new = (server.shards for server in service.servers[:2])
            service.until(lambda: list(new.terms()) == [(0, 1, True)])
            service.until(lambda: not any(goes_on for *_, goes_on in old.terms()))
            service.until(lambda: 0 in service.servers[1].job._streams)  # noqa: SLF001
            before = list(counts)
            service.until(lambda: all(c > b for c, b in zip(counts, before, strict=True)))
        finally:
            stop.set()

    service.together(cut_off, *(functools.partial(work, s) for s in (first, *others)))
    cable.close()
    assert same(first.center.read_center(), others[0].center.read_center())
