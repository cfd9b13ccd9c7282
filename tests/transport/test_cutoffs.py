"""Cutoffs that are planned or timed, over real sockets."""

import functools
import time
from collections.abc import Callable, Sequence

import numpy as np
import pytest

from tf_syncdist import cutoff
from tf_syncdist.cutoff import Deadline, OrderStatistics, traces
from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies.order_statistics import OrderStatisticsPlanner
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.errors import ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb

Serve = Callable[..., object]

NAMES = ("a", "b")


def start(serve: Serve, policy: CutoffPolicy, shards: int = 1, num_workers: int = 3) -> object:
    """Starts a service with a cutoff policy.

    It keeps all results: who needs one when the others have ended could be given no state.
    """
    text = serialize(policy)
    return serve(num_workers, shards=shards, cutoff=text, history_rounds=200)


def train_ahead(
    service: object,
    quick: Sequence,
    slow: Sequence,
    runs: int,
    compute: Callable[[object], object] = lambda worker: None,
    first: int = 0,
) -> None:
    """The slow workers have computed a run when the quick ones have done it, whenever that is.

    Args:
        service: The service.
        quick: The quick workers.
        slow: The slow ones.
        runs: How many runs they do.
        compute: What the quick ones do to compute.
        first: Before this run nobody is slow.
    """

    def is_over(worker: object) -> bool:
        run = worker.controller.run
        return run < first or all(w.controller.run > run for w in quick)

    def lag(worker: object) -> None:
        service.until(lambda: is_over(worker))

    def program(worker: object, compute: Callable[[object], object]) -> None:
        site = worker.site(*NAMES)
        for _ in range(runs):
            worker.do_run(site, lambda: compute(worker))

    service.together(
        *(functools.partial(program, w, compute) for w in quick),
        *(functools.partial(program, w, lag) for w in slow),
    )
    assert len({w.bytes for w in (*quick, *slow)}) == 1


def wait_for_plan(service: object, worker: object, first: int = 0) -> None:
    """Waits until there is a plan for the run in progress, if it is not before a given one."""
    rounds = service.servers[0].job._rounds  # noqa: SLF001
    service.until(lambda: rounds.runs_over < first or rounds.plan is not None)
    if len(service.servers) > 1 and worker.controller.run >= first:
        # The other shards get the plan from the workers.
        service.until(lambda: worker.session.sender._cutoff_plan is not None)


def in_time(service: object, shard: int, runs: int) -> list[int]:
    """Returns in how many rounds each worker was in all slices of a shard, when all are done."""

    def done() -> list[int] | None:
        workers = service.servers[shard].job.report().workers
        if any(w.contributed + w.late + w.replayed < runs for w in workers):
            return None
        return [w.contributed for w in workers]

    return service.until(done)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_deadline_closes_rounds_although_nothing_arrives(serve: Serve, shards: int) -> None:
    service = start(serve, Deadline(0.15, min_fraction=0.3), shards)
    workers = service.workers()
    began = []
    train_ahead(service, workers[:1], workers[1:], 6, lambda _: began.append(time.monotonic()))
    # The others' values come only when a round is over.
    assert np.diff(began).min() >= 0.15
    for shard in range(shards):
        assert in_time(service, shard, 6) == [6, 0, 0]
    assert "expired with 1 of 3" in workers[0].session.report().cutoff.reason


@pytest.mark.parametrize("shards", [1, 2])
def test_all_shards_close_as_the_first_one_plans(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, shards: int
) -> None:
    observe = OrderStatisticsPlanner.observe

    def observe_usual(planner: OrderStatisticsPlanner, times: traces.RoundTimes) -> None:
        # A machine that has no time for one of the quick ones would change the plan.
        seconds = np.array([0.05, 0.06, 0.5])
        observe(planner, times._replace(seconds=seconds, closed_seconds=0.06))

    monkeypatch.setattr(OrderStatisticsPlanner, "observe", observe_usual)
    service = start(serve, OrderStatistics(window=5), shards)
    workers = service.workers()
    began = time.monotonic()
    # The first round is waited for, as nothing is planned for it.
    train_ahead(
        service, workers[:2], workers[2:], 15, lambda w: wait_for_plan(service, w, 1), first=1
    )
    took = time.monotonic() - began
    for shard in range(shards):
        assert in_time(service, shard, 15) == [15, 15, 1]
    report = workers[0].session.report().cutoff
    assert report.policy == "OrderStatistics(window=5, min_fraction=0.25, min_gain=0.1)"
    assert (report.least, report.most, report.rounds) == (2, 3, 15)
    # It is a median of 14 rounds.
    assert 0 < report.closed_seconds <= took / 7
    assert report.expected_seconds == pytest.approx(0.06)
    assert report.reason == "best of the last 5 round(s)" and not report.failure
    # A reason is said when it is another one than before.
    said = [e for e in service.events if e.startswith("round ") and "planned" in e]
    assert 1 <= len(said) <= 4, said


@pytest.mark.parametrize("policy", [Deadline(1.0), OrderStatistics(), cutoff.BackupWorkers(1)])
def test_sums_in_order_need_all_workers(serve: Serve, policy: CutoffPolicy) -> None:
    service = serve(3, cutoff=serialize(policy), deterministic=True)
    with pytest.raises(ServiceError, match="Received: deterministic=True, cutoff="):
        service.session(0)


@pytest.mark.parametrize("plan", [{"count": 0}, {"count": 4}, {"count": 2, "limit_seconds": -1.0}])
def test_an_invalid_plan_is_rejected(serve: Serve, plan: dict) -> None:
    first = start(serve, OrderStatistics(), shards=2).sessions()[0]
    message = pb.Contribution(num_slices=1, dtype=pb.FLOAT32, withheld=True, plan=plan)
    first.shards[1].send(pb.ToAggregator(contribution=message))
    with pytest.raises(ServiceError, match="cutoff plan with a count from 1 to 3"):
        first.wait_over(0)
