"""Beside automatic shares, the learned cutoff only hides pauses, and counts examples."""

import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome, Rounds, SliceKey
from tf_syncdist.cutoff import LearnedCutoff, RoundTimes
from tf_syncdist.cutoff.planning import Plan
from tf_syncdist.cutoff.policies.pause_limit import PauseLimit

from ..aggregation.contributing import SPEC


def plan_after(planner, seconds, shares=(), rounds=20):
    for run in range(rounds):
        planner.observe(RoundTimes(run, np.array(seconds), 3.0, np.ones(4, bool), shares=shares))
    return planner.plan()


def test_a_slow_worker_is_left_to_the_shares():
    seconds = [1.0, 1.0, 1.0, 3.0]
    assert plan_after(LearnedCutoff().planner(4), seconds).count == 3
    plan = plan_after(PauseLimit().planner(4), seconds)
    assert plan.count == 4 and plan.limit_seconds > 3.0


def test_the_limit_forgets_the_times_of_earlier_shares():
    planner = PauseLimit().planner(4)
    plan_after(planner, [1.0, 1.0, 1.0, 9.0])
    assert plan_after(planner, [1.3] * 4, shares=(9, 9, 9, 1), rounds=1).limit_seconds < 6


def after_arrivals(shares, workers):
    rounds, closed = Rounds(4, PauseLimit()), ()
    rounds.set_plan(0, Plan(4, 1.0, "a test", limit_seconds=2.0), 0.0)
    for worker in workers:
        closed = rounds.contribute(worker, SliceKey(0, 0, 0), SPEC, 1.0, 1.0, shares=shares).closed
    return rounds, closed


@pytest.mark.parametrize(("workers", "closes"), [([0], True), ([1, 2], False), ([3], False)])
def test_the_minimum_counts_examples(workers, closes):
    rounds, closed = after_arrivals((8, 1, 1, 0), workers)
    assert not closed and bool(rounds.tick(100.0)) == closes


def test_a_worker_without_a_share_is_neither_awaited_nor_predicted():
    rounds, closed = after_arrivals((8, 1, 1, 0), [0, 1, 2])
    (times,) = rounds.finish(0, 0, 1, Outcome.CONTRIBUTED).times
    assert closed and times.present.tolist() == [True, True, True, False] and not rounds.stalled


def test_a_slice_closes_if_all_workers_with_a_share_are_gone():
    rounds, _ = after_arrivals((1, 0, 0, 0), [1, 2, 3])
    rounds.roster.lose(0)
    assert rounds.tick(1.5)
