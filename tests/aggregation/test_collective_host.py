"""Whom the aggregator waits for in a collective, and how it combines and keeps the results."""

import itertools
from dataclasses import replace

import numpy as np
import pytest

from tf_syncdist.aggregation.coordination.collective_host import CollectiveHost
from tf_syncdist.aggregation.coordination.combined_parts import CombinedParts
from tf_syncdist.aggregation.rounds.round_events import RoundError
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff import BackupWorkers, FullSync, LearnedCutoff
from tf_syncdist.cutoff.planning import Plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives import result_store
from tf_syncdist.transport.collectives.description import Collective, Yields

from .contributing import shard_with, told

METRICS = Collective("metrics").at(5)
START = Collective("start", pb.WAIT_FOR_CUTOFF_AND_WORKER_0).at(5)
OF_WORKER_0 = Collective("announcement", pb.WAIT_FOR_ALL, among=[0], pinned=6)
OPTIONAL = Collective("evaluation", pb.WAIT_FOR_ALL, Yields.FIRST).at(5)
ORDERS = pytest.mark.parametrize("order", list(itertools.permutations(range(3))))


class Job:
    """Workers whose steps and liveness the test sets. It also serves as their roster."""

    def __init__(self, num_workers, policy=None):
        self.steps = [0] * num_workers
        self.needed = set(range(num_workers))
        self.has_state = self.counted = frozenset(self.needed)
        rounds = Rounds(num_workers, policy or FullSync())
        rounds.begun, rounds.roster = lambda worker: self.steps[worker], self
        self.rounds, shard = rounds, shard_with(rounds)
        self._streams, self.host, self.quorum = shard.streams, CollectiveHost(shard), rounds.quorum

    def send(self, worker, collective, has_data=True, size=3, layout=5, sent_bytes=None):
        """Sends a part; returns the result if the collective had closed before."""
        part = collective.header()
        part.has_data, part.sums, part.layout = has_data, size, layout
        part.chunk.total_bytes = 8 * size
        self.steps[worker] = max(self.steps[worker], part.step)
        self.host._on_part(worker, part, memoryview(bytes(8 * size))[:sent_bytes])
        return self.received(worker)

    def received(self, worker):
        return [message.collective_result for message in told(self._streams[worker])]

    def results(self, **options):
        self.host.close_ready(**options)
        first, *others = (self.received(worker) for worker in self._streams)
        assert all(other == first for other in others)
        return first

    def close(self, **options):
        """Returns the workers of each collective that closes now."""
        return [set(result.workers) for result in self.results(**options)]

    def arrive(self, worker, collective, **options):
        assert not self.send(worker, collective, **options)
        return self.close()


@ORDERS
def test_the_cutoff_excludes_a_late_worker_which_still_gets_the_result(order):
    job = Job(3, BackupWorkers(1))
    assert job.arrive(order[0], METRICS) == []
    assert job.arrive(order[1], METRICS) == [set(order[:2])]
    assert job.send(order[2], METRICS) and job.close() == []


@pytest.mark.parametrize(("stalled", "closed"), [(set(), []), ({1}, [{0, 2}])])
def test_the_learned_cutoff_does_not_wait_for_a_stalled_worker(stalled, closed):
    job = Job(3, LearnedCutoff())
    job.rounds.plan, job.rounds.stalled = Plan(3, 1.0, "", limit_seconds=1.5), stalled
    assert job.arrive(0, METRICS) == []
    assert job.arrive(2, METRICS) == closed


def test_workers_without_data_wait_for_one_that_may_have_some():
    job = Job(3, BackupWorkers(2))
    assert job.arrive(1, METRICS, has_data=False) + job.arrive(2, METRICS, has_data=False) == []
    assert job.arrive(0, METRICS) == [{0, 1, 2}]
    assert job.arrive(1, METRICS.at(7), has_data=False) == []
    job.needed, job.steps[2] = {1, 2}, 8
    assert job.close() == [{1}]


def test_workers_in_a_later_step_have_skipped_a_collective():
    job = Job(3)
    job.steps = [5, 6, 4]
    assert job.arrive(0, METRICS) == []
    job.steps[2] = 6
    (result,) = job.results()
    assert (result.workers, result.skipped) == ([0], [1, 2])


def test_half_of_a_part_does_not_count():
    job = Job(2)
    assert job.arrive(0, METRICS) + job.arrive(1, METRICS, sent_bytes=8) == []
    job.needed = {0}
    assert job.close() == [{0}]


@pytest.mark.parametrize(("layout", "size"), [(6, 3), (5, 4)])
@pytest.mark.parametrize("is_closed", [False, True])
def test_workers_must_reduce_the_same_values(layout, size, is_closed):
    job = Job(3, BackupWorkers(int(is_closed)))
    job.arrive(0, METRICS)
    job.arrive(1, METRICS)
    with pytest.raises(RoundError, match=f"after step 5: 3 value.*{size} value.*from worker 2"):
        job.send(2, METRICS, size=size, layout=layout)


@pytest.mark.parametrize("collective", [START, OF_WORKER_0.at(5)])
@pytest.mark.parametrize("fate", ["arrives", "leaves", "trains"])
def test_worker_0_is_awaited_while_it_can_arrive(collective, fate):
    job = Job(4, BackupWorkers(2))
    assert job.arrive(1, collective) + job.arrive(2, collective) == []
    if fate == "arrives":
        job.send(0, collective)
    elif fate == "leaves":
        job.needed.discard(0)
    else:
        job.steps[0] = 6
    (result,) = job.results()
    assert result.sources == [0 if fate == "arrives" else 1]


@pytest.mark.parametrize(
    ("wait", "expected"),
    [
        (pb.WAIT_FOR_NONE, {3}),
        (pb.WAIT_FOR_LOWEST, {3, 1}),
        (pb.WAIT_FOR_ALL, {3, 1, 2}),
        (pb.WAIT_FOR_LIVE, {3, 1, 2, 0}),
    ],
)
def test_each_rule_while_worker_0_is_catching_up(wait, expected):
    job = Job(4, BackupWorkers(3))
    job.needed.discard(0)
    closed = (job.arrive(worker, replace(METRICS, wait=wait)) for worker in (3, 1, 2, 0))
    assert next(filter(None, closed)) == [expected]


def test_an_ordered_collective_closes_once_a_later_one_has():
    job, ordered = Job(3), replace(OF_WORKER_0, is_ordered=True)
    assert job.arrive(0, ordered.at(None, 1, 1)) == [{0}]
    assert job.arrive(1, ordered.at(None, 1, 0)) == [{1}]
    assert job.arrive(1, ordered.at(None, 1, 2)) == []


def test_only_the_named_workers_are_awaited():
    job, collective = Job(4), replace(OPTIONAL, among=[0, 2])
    assert job.arrive(1, collective, has_data=False) + job.arrive(2, collective) == []
    assert job.arrive(0, collective) == [{0, 1, 2}]


@pytest.mark.parametrize("patience", [0.0, 20.0])
def test_patience_counts_from_the_first_data(patience):
    job, now = Job(3), 100.0
    job.host._clock = lambda: now
    assert job.arrive(0, replace(OPTIONAL, patience_seconds=5), has_data=False) == []
    now = 120.0
    assert job.arrive(1, replace(OPTIONAL, patience_seconds=patience)) == []
    now = 139.0
    assert job.close() == []
    now = 140.0
    assert job.close() == ([{0, 1}] if patience else [])


@pytest.mark.parametrize("yields", [Yields.NEVER, Yields.LAST])
def test_only_one_side_of_a_deadlock_yields(yields):
    job, other = Job(2), replace(METRICS, yields=yields)
    assert job.arrive(1, other) == []
    assert job.arrive(0, OPTIONAL) == [{0}]
    assert job.arrive(0, other) == [{0, 1}]


def test_a_straggler_in_an_earlier_collective_is_no_deadlock():
    job = Job(3)
    assert job.arrive(2, OPTIONAL) + job.arrive(1, OF_WORKER_0.at(5)) == []
    assert job.arrive(0, OF_WORKER_0.at(5)) == [{0, 1}]
    assert job.arrive(0, OPTIONAL) + job.arrive(1, OPTIONAL) == [{0, 1, 2}]


def test_a_collective_that_its_worker_has_abandoned_is_no_deadlock():
    job = Job(2)
    assert job.arrive(1, OF_WORKER_0.at(None, 1)) == []
    assert job.arrive(1, METRICS) + job.arrive(0, METRICS) == [{0, 1}]
    assert job.arrive(0, OPTIONAL) + job.arrive(1, OPTIONAL) == [{0, 1}]


def test_a_collective_yields_to_the_first_step_of_a_model():
    job = Job(2)
    assert job.arrive(0, OPTIONAL) == []
    assert job.close(in_first_step={1}) == [{0}]


@pytest.mark.parametrize("is_open", [False, True])
def test_a_restored_result_is_not_computed_again(is_open):
    job = Job(2)
    if is_open:
        assert job.arrive(0, METRICS) == []
    stored = result_store.StoredResult(
        pb.CollectiveResult(key=METRICS.header().key, workers=[1]), []
    )
    job.host.restore(stored)
    assert not job.host.has_open and job.close() == [{1}]
    job.host.restore(stored)
    assert job.close() == [] and job.send(0, METRICS)[0].workers == [1]


@pytest.mark.parametrize(("limit", "value"), [("MAX_RESULTS", 3), ("MAX_BYTES", 3000)])
def test_old_results_of_the_same_name_are_forgotten(monkeypatch, limit, value):
    monkeypatch.setattr(result_store, limit, value)
    job, collectives = Job(1), [START, *(METRICS.at(step) for step in range(6))]
    for collective in collectives:
        assert job.arrive(0, collective, size=100) == [{0}]
    is_kept = [bool(job.send(0, collective, size=100)) for collective in collectives]
    assert is_kept == [True] + [False] * 3 + [True] * 3


def test_the_job_state_keeps_the_latest_pinned_results():
    job = Job(1)
    collectives = [replace(METRICS, pinned=1), *(OF_WORKER_0.at(None, i) for i in range(8))]
    for collective in collectives:
        job.arrive(0, collective)
    is_pinned = [bool(job.quorum.state.pinned_result(one.key)) for one in collectives]
    assert is_pinned == [True] + [False] * 2 + [True] * 6


@ORDERS
@pytest.mark.parametrize(
    ("gathers", "without_data", "values"),
    [(False, (), b"a"), (False, (0,), b"bb"), (False, (0, 1, 2), b"a"), (True, (), b"abbccc")],
)
def test_the_result_does_not_depend_on_the_order_of_arrival(order, gathers, without_data, values):
    numbers = np.array([[1.0, 2, -5, 7], [3, 4, -4, 6], [5, 6, -6, 5]])
    combined = CombinedParts(pb.CollectivePart(gathers=gathers))
    for worker in order:
        part = pb.CollectivePart(sums=2, maxima=2, has_data=worker not in without_data)
        payload = numbers[worker].tobytes() + (b"a", b"bb", b"ccc")[worker]
        combined.add(worker, part, memoryview(payload))
    assert b"".join(combined.result(set()).buffers) == np.array([9.0, 12, -4, 7]).tobytes() + values
