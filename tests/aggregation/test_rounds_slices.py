"""Each slice of a round closes on its own, on every shard."""

import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome, Rounds, Verdict
from tf_syncdist.cutoff import BackupWorkers, Deadline, LearnedCutoff
from tf_syncdist.cutoff.planning import Plan

from .contributing import TWO, send

PLAN = Plan(4, 1.0, "of the test", limit_seconds=1.5)


@pytest.mark.parametrize("follows", [False, True])
def test_a_worker_that_pauses_between_two_slices_delays_neither(follows):
    rounds = Rounds(3, BackupWorkers(1), follows=follows)
    send(rounds, 0, spec=TWO)
    assert send(rounds, 1, spec=TWO).closed[0].contributors == (0, 1)
    assert send(rounds, 2, spec=TWO).verdict is Verdict.LATE
    send(rounds, 2, index=1, spec=TWO)
    assert send(rounds, 1, index=1, spec=TWO).closed[0].contributors == (2, 1)


def test_a_deadline_counts_from_the_first_arrival_of_each_slice():
    rounds = Rounds(4, Deadline(0.5))
    for worker in range(4):
        send(rounds, worker, spec=TWO, now=1.0)
    for worker in range(3):
        assert not send(rounds, worker, index=1, spec=TWO, now=5.0).closed
    assert rounds.tick(5.4) == () and rounds.wake_at == 5.5
    assert rounds.tick(5.5)[0].contributors == (0, 1, 2)


def test_the_slice_of_a_worker_that_was_cut_off_does_not_block_an_excluded_shard():
    other = Rounds(3, BackupWorkers(0), follows=True)
    assert not send(other, 2).closed
    # The coordinator had excluded this shard, and worker 2 was not notified.
    for worker in (0, 1):
        other.finish(worker, 0, 1, Outcome.CONTRIBUTED)
    assert other.runs_over == 1
    assert send(other, 2).verdict is Verdict.LATE


def after_a_missed_limit():
    """Returns rounds in which worker 3 has missed the time limit of step 0, at 1.5 s."""
    rounds = Rounds(4, LearnedCutoff())
    rounds.set_plan(0, PLAN, 0.0)
    for worker in range(3):
        assert not send(rounds, worker, now=1.0, elapsed=1.0).closed
    assert "time limit of 1.5 s expired with 3 of 4" in rounds.tick(rounds.wake_at)[0].reason
    for worker in range(3):
        rounds.finish(worker, 0, 1, Outcome.CONTRIBUTED)
    return rounds


def test_a_long_pause_costs_the_time_limit_only_once():
    rounds = after_a_missed_limit()
    closed = [send(rounds, worker, run=1, now=2.5, elapsed=1.0).closed for worker in range(3)]
    assert closed[:2] == [(), ()] and "still stalled: 1" in closed[2][0].reason


def test_a_stalled_worker_is_awaited_again_once_it_responds():
    rounds = after_a_missed_limit()
    rounds.late(3, 0, now=1.8)
    for worker in range(3):
        assert not send(rounds, worker, run=1, now=2.5, elapsed=1.0).closed
    # The planner has not delivered a new plan, so the previous limit applies.
    assert rounds.wake_at == 3.0
    rounds.finish(3, 0, 1, Outcome.LATE)
    assert len(send(rounds, 3, run=1, now=2.8, elapsed=1.0).closed[0].contributors) == 4
