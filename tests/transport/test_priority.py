"""Sessions whose slices leave by urgency and within a credit, with a real service."""

import threading
import time
from collections.abc import Callable

import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec, plan_by_priority
from tf_syncdist.transport.connection.bandwidth_limit import Limiter
from tf_syncdist.transport.session.session import Session

from .exact_runs import ExactRuns, same, values_of

Serve = Callable[..., object]
SPECS = [
    TensorSpec("float32", (700, 3)),
    TensorSpec("int64", (5,)),
    TensorSpec("float32", (90,)),
    TensorSpec("float16", (33,)),
]
# Some 20 slices; the variables are not in the order of their use.
RUNS = ExactRuns(SPECS, lambda shards: plan_by_priority(SPECS, [1, 3, 0, 2], 110, shards))
# A first layer and a last one, both of many slices.
FIRST, LAST = TensorSpec("float32", (4_000,)), TensorSpec("float32", (40_000,))
SLICE_BYTES = 4_000


def order_of_results(session: Session, way: ExchangePlan, run: int = 0) -> list[tuple[int, int]]:
    """Waits for all results of a run; returns shard and number of each, as they have come."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with session.changed:
            found = list(session.exchanges._exchange(run, 0).come)
        if len(found) == len(way.slices):
            return found
        time.sleep(0.005)
    raise AssertionError(f"{len(found)} of {len(way.slices)} results have come")


@pytest.mark.parametrize("credit_bytes", [1, 1000, 2**19])
@pytest.mark.parametrize(
    "num_workers, shards, transport",
    [(2, 1, "grpc"), (3, 2, "grpc"), (2, 2, "shared_memory"), (3, 1, "auto")],
)
def test_sums_are_those_of_all_workers(
    serve: Serve, num_workers: int, shards: int, transport: str, credit_bytes: int
) -> None:
    service = serve(num_workers, shards=shards, transport=transport, credit_bytes=credit_bytes)
    sessions = service.sessions()
    results = service.together(*(lambda s=s: [RUNS.do(s, r) for r in range(12)] for s in sessions))
    for run in range(12):
        expected = RUNS.total(range(num_workers), run)
        assert all(same(r[run], expected) for r in results)
    for session in sessions:
        assert session.counts[Outcome.CONTRIBUTED] == 12
    # What one side has not acknowledged yet is less than the other side waits for.
    for session in sessions:
        for connection in session.connections:
            assert len(connection._slices) == 0
            assert connection._slices.on_its_way < max(1, credit_bytes // 4) + SPECS[0].elements * 4


@pytest.mark.parametrize("credit_bytes, passes", [(1, True), (3 * SLICE_BYTES, True), (0, False)])
def test_an_urgent_slice_that_comes_late_overtakes_those_that_wait(
    serve: Serve, credit_bytes: int, passes: bool
) -> None:
    """Backpropagation yields the last layer first, and the network cannot keep up."""
    # 4 ms for a slice.
    service = serve(1, credit_bytes=credit_bytes, transport="grpc", limit_gbps=0.008)
    (session,) = service.sessions()
    way = plan_by_priority([FIRST, LAST], [0, 1], SLICE_BYTES // 4, 1)
    mine = values_of([FIRST, LAST], 0)
    last, first = way.buckets
    assert (len(last.slices), len(first.slices)) == (40, 4)
    # The last layer cannot be through, however late this thread is with the first one.
    both, sends = threading.Event(), session.connections[0]._sends
    take, sends.take = sends.take, lambda nbytes: (both.wait(60), take(nbytes))
    session.send(0, 0, way, {1: mine[1]}, [last])
    session.send(0, 0, way, {0: mine[0]}, [first])
    both.set()
    found = order_of_results(session, way)
    at = [found.index((s.shard, s.index)) for s in first.slices]
    if passes:
        # Behind what was on its way already: the credit, and one more.
        assert at == sorted(at)
        assert at[-1] <= credit_bytes // SLICE_BYTES + 1 + 3
    else:
        assert at == [40, 41, 42, 43]
    arrays = [np.zeros(s.shape, s.dtype) for s in (FIRST, LAST)]
    assert session.receive(0, 0, way, arrays) == (44, 44)
    assert same(arrays, mine)


@pytest.mark.parametrize("transport", ["grpc", "auto"])
def test_results_leave_the_service_by_urgency_for_a_slow_reader(
    serve: Serve, transport: str
) -> None:
    """One worker only reads, slowly; the first layer's results are there last."""
    service = serve(2, b=1, credit_bytes=2 * SLICE_BYTES, transport=transport)
    fast, slow = service.sessions()
    way = plan_by_priority([FIRST, LAST], [0, 1], SLICE_BYTES // 4, 1)
    mine = values_of([FIRST, LAST], 0)
    # What it acknowledges is held up with what it reads.
    holds = threading.Event()
    take, slow.connections[0]._receives.take = slow.connections[0]._receives.take, None
    slow.connections[0]._receives.take = lambda nbytes: (holds.wait(60), take(nbytes))
    for bucket in way.buckets:
        fast.send(0, 0, way, {t: mine[t] for t in bucket.tensors}, [bucket])
    order_of_results(fast, way)
    holds.set()
    found = order_of_results(slow, way)
    at = [found.index((s.shard, s.index)) for s in way.buckets[1].slices]
    # Two were within the credit before the first layer's were there, and one more may have been.
    # The service has all four at different times.
    assert len(found) > 40 and at == sorted(at) and at[-1] <= 3 + 3


@pytest.mark.parametrize("transport", ["grpc", "auto"])
def test_what_waits_for_a_round_that_is_over_is_not_sent(serve: Serve, transport: str) -> None:
    """Nor does it keep its credit: the worker goes on, and is in time again."""
    service = serve(2, b=1, credit_bytes=100, transport=transport)
    fast, slow = service.sessions()
    connection = slow.connections[0]
    thin, wide = Limiter(0.00008), connection._sends  # 10 kB/s
    over, take = threading.Event(), thin.take
    thin.take = lambda nbytes: (over.wait(60), take(nbytes))
    connection._sends = thin

    def overtake() -> None:
        service.until(lambda: len(connection._slices) > 10)
        RUNS.do(fast, 0)
        over.set()

    service.together(lambda: RUNS.do(slow, 0), overtake)
    assert slow.counts[Outcome.LATE] == 1
    service.until(lambda: len(connection._slices) == 0)
    connection._sends = wide
    for run in range(1, 6):
        # The fast one comes second now.
        done = threading.Event()
        results = service.together(
            lambda r=run, d=done: (RUNS.do(slow, r), d.set())[0],
            lambda r=run, d=done: (d.wait(30), RUNS.do(fast, r))[1],
        )
        assert same(*results)
    assert slow.counts[Outcome.CONTRIBUTED] == 5
