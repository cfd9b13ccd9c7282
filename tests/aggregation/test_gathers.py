"""Gathers: one message per worker, closed by the cutoff of the rounds."""

import itertools

import numpy as np
import pytest

from tf_syncdist.aggregation.coordination import gathers
from tf_syncdist.aggregation.coordination.gathers import Gathers
from tf_syncdist.aggregation.rounds.rounds import RoundError, Rounds
from tf_syncdist.cutoff import BackupWorkers, CutoffPolicy, FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .contributing import shard_with, told

LAYOUT, SIZE = 5, 3


class Job:
    """Gathers of workers whose runs are set by hand."""

    def __init__(self, num_workers: int, policy: CutoffPolicy) -> None:
        self.at = [0] * num_workers
        self.there = set(range(num_workers))
        self.settled = frozenset(self.there)
        rounds = Rounds(num_workers, policy)
        rounds.begun, rounds.roster = lambda worker: self.at[worker], self
        shard = shard_with(rounds)
        self._streams, self.gathers, self.quorum = shard.streams, Gathers(shard), rounds.quorum

    @property
    def needed(self) -> set[int]:
        """The workers that take part, as in a `Roster`."""
        return self.there

    def say(
        self, worker: int, run: int, kind: int = pb.METRICS, size: int = SIZE, **said: object
    ) -> list[pb.GatherResult]:
        """Lets a worker take part after some runs; returns the result if there is one already."""
        message = pb.Gather(kind=kind, run=run, **{"serial": run, "layout": LAYOUT, **said})
        self.at[worker] = max(self.at[worker], run)
        self.gathers._on_gather(worker, message, memoryview(np.ones(size)).cast("B"))
        return self.told(worker)

    def told(self, worker: int) -> list[pb.GatherResult]:
        """Returns the results that a worker was told since."""
        return [message.gather_result for message in told(self._streams[worker])]

    def results(self) -> list[pb.GatherResult]:
        """Closes what can be closed, and returns what all are told."""
        self.gathers.close()
        first, *others = (self.told(worker) for worker in self._streams)
        assert all(other == first for other in others)
        return first

    def close(self) -> list[tuple[int, ...]]:
        """Returns for each gather that can be closed who is in it."""
        return [tuple(result.contributors) for result in self.results()]

    def come(self, worker: int, run: int, **said: object) -> list[tuple[int, ...]]:
        """Lets a worker that has done some runs take part; returns what that closes."""
        self.at[worker] = run
        self.say(worker, run, **said)
        return self.close()


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_first_n_are_in_and_the_late_one_is_not(order: tuple[int, ...]) -> None:
    job = Job(3, BackupWorkers(1))
    assert job.come(order[0], 5) == []
    assert job.come(order[1], 5) == [order[:2]]
    assert job.say(order[2], 5) and job.close() == []


def test_those_that_have_nothing_to_add_wait_for_those_that_may_have() -> None:
    job = Job(3, BackupWorkers(2))
    assert job.come(1, 5, empty=True) == []
    assert job.come(2, 5, empty=True) == []
    job.there = {1, 2}
    assert job.close() == [(1, 2)]
    assert job.come(2, 7, empty=True) == []
    job.at[1] = 8
    assert job.close() == [(2,)]
    # The first one that has is enough, if so many are.
    job = Job(3, BackupWorkers(1))
    assert job.come(2, 5, empty=True) == []
    assert job.come(1, 5, empty=True) == []
    assert job.come(0, 5) == [(2, 1, 0)]


def test_nobody_waits_for_workers_that_have_gone_past() -> None:
    job = Job(3, FullSync())
    job.at = [5, 5, 4]
    assert job.come(0, 5) == []
    job.at[1] = 6
    assert job.close() == []
    job.at[2] = 6
    assert job.close() == [(0,)]


@pytest.mark.parametrize("layout, size", [(LAYOUT + 1, SIZE), (LAYOUT, SIZE + 1)])
@pytest.mark.parametrize("closed", [False, True])
def test_workers_must_sum_the_same_metrics(layout: int, size: int, closed: bool) -> None:
    job = Job(3, BackupWorkers(1 if closed else 0))
    job.come(0, 5)
    job.come(1, 5)
    with pytest.raises(RoundError, match=f"after step 5: 3 value.*{size} value.*from worker 2"):
        job.say(2, 5, size=size, layout=layout)


def test_a_start_waits_for_worker_0_and_a_stop_does_not() -> None:
    job = Job(4, BackupWorkers(2))
    assert job.come(3, 5, kind=pb.STOP) == [] and job.come(1, 5, kind=pb.STOP) != []
    for worker in (3, 1, 2):
        assert job.come(worker, 5, kind=pb.START) == []
    assert job.come(0, 5, kind=pb.START) == [(3, 1, 2, 0)]


def test_a_start_does_not_wait_for_worker_0_when_it_cannot_come() -> None:
    for leaves in (True, False):
        job = Job(3, BackupWorkers(1))
        assert job.come(1, 5, kind=pb.START) + job.come(2, 5, kind=pb.START) == []
        if leaves:
            job.there.discard(0)
        else:
            job.at[0] = 6
        (result,) = job.results()
        assert result.contributors == [1, 2] and result.reference == 1


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_hashes_are_those_of_the_lowest_worker(order: tuple[int, ...]) -> None:
    job = Job(4, BackupWorkers(1))
    for worker in order:
        job.say(worker + 1, 0, hashes=(worker + 1, 9))
    (result,) = job.results()
    assert result.reference == 1 and result.hashes == [1, 9]


@pytest.mark.parametrize("wishes", [(), (0,), (2,), (0, 1, 2)])
def test_one_wish_is_enough_to_stop(wishes: tuple[int, ...]) -> None:
    job = Job(3, FullSync())
    for worker in range(3):
        job.say(worker, 0, stop=worker in wishes)
    (result,) = job.results()
    assert result.stop == bool(wishes)


@pytest.mark.parametrize("begun", [False, True])
def test_what_others_have_gathered_already_is_not_gathered_anew(begun: bool) -> None:
    job = Job(2, FullSync())
    if begun:
        # A worker that is new does not know of it.
        assert not job.say(0, 4) and job.gathers.open
    result = pb.GatherResult(kind=pb.METRICS, serial=4)
    job.gathers.restore(result, memoryview(bytes(8)))
    assert not job.gathers.open and job.results() == [result]
    job.gathers.restore(result, memoryview(bytes(8)))
    assert job.results() == [] and job.say(0, 4) == [result]


def test_what_worker_0_tells_waits_for_it_alone() -> None:
    job = Job(3, FullSync())
    assert not job.say(2, 0, pb.CHIEF, serial=4) and job.close() == []
    assert not job.say(0, 0, pb.CHIEF, serial=4) and job.close() == [(2, 0)]
    # It is past what it tells no more, and when it has left there is nothing to wait for.
    assert not job.say(1, 0, pb.CHIEF, serial=3) and job.close() == [(1,)]
    assert not job.say(1, 0, pb.CHIEF, serial=5) and job.close() == []
    job.there = {1, 2}
    assert job.close() == [(1,)]


@pytest.mark.parametrize(("limit", "value"), [("_MOST_CLOSED", 3), ("_MOST_RESULT_BYTES", 3 * 350)])
def test_old_results_are_forgotten(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(gathers, limit, value)
    job = Job(1, FullSync())
    for run in range(6):
        assert not job.say(0, run) and job.close() == [(0,)]
    # Who asks for one of these is alone in it.
    assert [bool(job.say(0, run)) for run in range(6)] == [False] * 3 + [True] * 3


def test_the_state_has_what_worker_0_has_told_last_and_all_that_was_chosen() -> None:
    job = Job(1, FullSync())
    job.come(0, 0, kind=pb.LEARNERS)
    for serial in range(8):
        job.come(0, 0, kind=pb.CHIEF, serial=serial)
    state = job.quorum.state
    assert [bool(state.choice(pb.CHIEF, serial)) for serial in range(8)] == [False] * 2 + [True] * 6
    assert state.choice(pb.LEARNERS, 0) and job.say(0, 0, pb.CHIEF, serial=1)


def test_a_validation_waits_for_those_that_have_a_part_of_it() -> None:
    job = Job(4, BackupWorkers(1))
    for worker in (0, 2, 3):
        job.say(worker, 5)
    assert job.close() == [(0, 2, 3)]
    # Who was late for the metrics comes, and has nothing to add.
    assert job.come(1, 5, kind=pb.VALIDATION, empty=True) == []
    assert job.come(3, 5, kind=pb.VALIDATION) == []
    job.there = {0, 1, 3}
    assert job.close() == []
    assert job.come(0, 5, kind=pb.VALIDATION) == [(1, 3, 0)]


def test_a_validation_does_not_wait_for_those_that_have_none() -> None:
    job = Job(2, FullSync())
    job.say(0, 5)
    assert job.come(1, 5) == [(0, 1)]
    assert job.come(0, 5, kind=pb.VALIDATION) == []
    assert job.come(1, 5, kind=pb.STOP) == [(0,)]
    assert job.come(0, 5, kind=pb.STOP) == [(1, 0)]


@pytest.mark.parametrize("waits_for_all", [False, True])
def test_a_slow_part_of_a_validation_is_left_to_the_others(waits_for_all: bool) -> None:
    job, now = Job(3, FullSync()), 100.0
    job.gathers.shard.waits_for_all = waits_for_all
    job.gathers._clock = lambda: now
    for worker in range(3):
        job.come(worker, 5)
    now = 120.0
    assert job.come(1, 5, kind=pb.VALIDATION) == []
    now = 139.0
    assert job.close() == []
    now = 140.0
    assert job.close() == ([] if waits_for_all else [(1,)])


def test_the_order_of_an_input_waits_for_worker_0_while_it_may_still_send_it():
    job = Job(3, FullSync())
    assert job.come(2, 0, kind=pb.ORDER_OF_CHIEF, serial=9, hashes=[2]) == []
    job.say(0, 0, pb.ORDER_OF_CHIEF, serial=9, hashes=[7])
    assert [list(result.hashes) for result in job.results()] == [[7]]
    assert list(job.quorum.state.choice(pb.ORDER_OF_CHIEF, 9)[0].hashes) == [7]
    # Worker 0 begins its next step without this input.
    assert job.come(1, 4, kind=pb.ORDER_OF_CHIEF, serial=3) == []
    job.at[0] = 5
    assert job.close() == [(1,)]
    # Worker 0 is lost.
    assert job.come(1, 5, kind=pb.ORDER_OF_CHIEF, serial=4) == []
    job.there = {1, 2}
    assert job.close() == [(1,)]


def test_workers_that_never_wait_take_the_order_of_the_first_one():
    job = Job(3, FullSync())
    assert job.come(2, 0, kind=pb.ORDER_OF_FIRST, serial=1, hashes=[2]) == [(2,)]
    assert list(job.quorum.state.choice(pb.ORDER_OF_FIRST, 1)[0].hashes) == [2]
