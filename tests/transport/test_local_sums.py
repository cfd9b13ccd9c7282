"""Workers of one machine that send one sum for all of them, and get its result once."""

import functools
import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator

import numpy as np
import pytest

from tf_syncdist.aggregation import joining
from tf_syncdist.aggregation.reduce import contributions
from tf_syncdist.control import recovery
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.session import local_sums
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire.shared_segment import SegmentError

from .conftest import SHAPE
from .exact_runs import ExactRuns, same

Serve = Callable[..., object]
SPECS = [TensorSpec("float32", (700, 3)), TensorSpec("int64", (5,)), TensorSpec("float32", (900,))]
RUNS = ExactRuns(SPECS, lambda shards: plan(SPECS, 2000, shards))
EXCHANGE_BYTES = 4 * 2100 + 8 * 5 + 4 * 900
# Of the workers by their numbers.
HOSTS = ("left", "left", "right", "right")


class Traffic:
    """What has come to the services in messages.

    Attributes:
        bytes: How many bytes of values.
        sums: How many of the messages had values of several workers.
    """

    def __init__(self) -> None:
        self.bytes = self.sums = 0


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Iterator[Traffic]:
    """Puts the workers on the machines of `HOSTS`, and counts what services get."""
    found = Traffic()
    hello, read = SessionConfig.hello, contributions.read

    def hello_from(config: SessionConfig, *args: int) -> object:
        message = hello(config, *args)
        message.host = HOSTS[config.worker]
        return message

    def counted(message: object, payload: memoryview, *args: object) -> object:
        found.bytes += payload.nbytes
        found.sums += len(message.others) > 0
        return read(message, payload, *args)

    monkeypatch.setattr(SessionConfig, "hello", hello_from)
    monkeypatch.setattr(contributions, "read", counted)
    monkeypatch.setattr(local_sums, "_LEAST_BYTES", 1)
    yield found


def do_runs(service: object, sessions: list[Session], runs: range) -> None:
    """Lets all workers do runs, and checks that each gets the sum of all."""

    def work(session: Session) -> list[list[np.ndarray]]:
        return [RUNS.do(session, run, expects=run % 2 > 0) for run in runs]

    for results in service.together(*(functools.partial(work, s) for s in sessions)):
        for run, result in zip(runs, results, strict=True):
            assert same(result, RUNS.total(range(4), run))


def test_a_machine_sends_a_slice_once(
    serve: Serve, traffic: Traffic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joining, "host_id", iter(HOSTS[1:3]).__next__)
    service = serve(4, shards=2)
    sessions = service.sessions()
    # Then everybody knows of its neighbours.
    do_runs(service, sessions, range(1))
    traffic.bytes = 0
    do_runs(service, sessions, range(1, 20))
    # Each part of the gradients comes from the machine that does not have its service.
    assert traffic.bytes == 19 * EXCHANGE_BYTES


@pytest.mark.parametrize("options", [{"deterministic": True}, {"credit_bytes": 3000}, {"b": 1}])
def test_where_it_makes_a_difference_each_sends_its_own(
    serve: Serve, traffic: Traffic, options: dict[str, int]
) -> None:
    service = serve(4, **options)
    sessions = service.sessions()
    if "b" not in options:
        do_runs(service, sessions, range(5))
    else:
        service.together(*(functools.partial(RUNS.do, s, 0) for s in sessions))
    assert traffic.bytes and not traffic.sums


def cannot(*_: object) -> None:
    raise SegmentError("of the test")


@pytest.mark.parametrize("unreadable", ["all", "results"])
def test_memory_that_cannot_be_read(
    serve: Serve, traffic: Traffic, monkeypatch: pytest.MonkeyPatch, unreadable: str
) -> None:
    if unreadable == "all":
        monkeypatch.setattr(local_sums.LocalSumsClient, "_read", cannot)
    else:
        monkeypatch.setattr(local_sums.LocalSumsClient, "_fetch", lambda *_: None)
    service = serve(4)
    do_runs(service, service.sessions(), range(10))
    assert bool(traffic.sums) == (unreadable == "results")
    assert not service.servers[0].job.all_reduce.local_sums.neighbours  # noqa: SLF001


def check_result(result: np.ndarray, run: int) -> None:
    """Checks that every element is the mean of different workers' values, times their number."""
    every = [
        np.random.default_rng((worker, run, 0)).normal(size=SHAPE).astype("f4")
        for worker in range(4)
    ]
    some = (itertools.combinations(every, count) for count in range(1, 5))
    means = [4 * np.mean(values, axis=0) for values in itertools.chain(*some)]
    assert np.any([np.isclose(result, mean, 1e-4, 1e-5) for mean in means], axis=0).all()


def break_streams(service: object, workers: list, rng: random.Random, stop: object) -> None:
    for _ in range(10):
        rng.choice(workers).session.connections[rng.randrange(2)].abandon()
        if stop.wait(rng.uniform(0, 0.1)):
            return


def restart_services(service: object, workers: list, rng: random.Random, stop: object) -> None:
    service.keep_restarting(stop, rng.randrange(2**32), times=3)


@pytest.mark.parametrize("disturb", [break_streams, restart_services])
def test_whatever_happens_nothing_counts_twice(
    serve: Serve, traffic: Traffic, monkeypatch: pytest.MonkeyPatch, disturb: Callable
) -> None:
    monkeypatch.setattr(recovery, "GRACE_SECONDS", 30.0)  # All are to come back.
    service = serve(4, shards=2)
    workers, stop, done = service.workers(), threading.Event(), set()

    def apply(worker: object, site: object, results: list[np.ndarray]) -> None:
        # Zeros stand for what is lost; another worker's variables replace what comes of them.
        for result in results if any(map(np.any, results)) else ():
            check_result(result, worker.controller.run)
        type(worker)._apply(worker, site, results)

    def work(worker: object) -> None:
        worker._apply = functools.partial(apply, worker)
        worker.do_runs(worker.site("a", "b"), 80)
        done.add(worker)
        while len(done) < 4 and not stop.is_set():
            worker.controller.answer_state_requests()
            time.sleep(0.01)

    def disturb_rounds() -> None:
        service.until(lambda: stop.is_set() or all(w.controller.run > 3 for w in workers))
        disturb(service, workers, random.Random(0), stop)

    thread = threading.Thread(target=disturb_rounds)
    thread.start()
    try:
        service.together(*(functools.partial(work, w) for w in workers))
    finally:
        stop.set()
        thread.join(60)
    assert len({worker.bytes for worker in workers}) == 1
    assert traffic.sums
