"""How a shard's rounds treat a worker that has announced a compilation."""

import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome, Rounds
from tf_syncdist.cutoff import Deadline, OrderStatistics
from tf_syncdist.cutoff.planning import Plan

from .contributing import send

TWO_OF_THREE, ALL = Plan(2, 1.0, "of the test"), Plan(3, 1.0, "of the test")


def planned(plan, **options):
    rounds = Rounds(3, OrderStatistics(**options))
    rounds.set_plan(0, plan, 0.0)
    return rounds


def without_worker_2(rounds, run):
    """Returns the slices that the other workers' contributions close."""
    return [one for w in (0, 1) for one in send(rounds, w, run, now=run + 1.0, elapsed=1.0).closed]


def finish(rounds, run):
    return [rounds.finish(worker, run, 1, Outcome.CONTRIBUTED) for worker in (0, 1)][0]


def test_only_the_announced_round_waits_and_is_marked():
    rounds = planned(TWO_OF_THREE)
    rounds.announce_compilation(2, 1, 0.5, 10.0)
    assert without_worker_2(rounds, 0) and not finish(rounds, 0).has_compiled
    rounds.finish(2, 0, 1, Outcome.LATE)
    assert not without_worker_2(rounds, 1) and rounds.wake_at == 10.5
    assert send(rounds, 2, 1, now=2.5).closed[0].contributors == (0, 1, 2)
    assert finish(rounds, 1).has_compiled
    assert without_worker_2(rounds, 2) and not finish(rounds, 2).has_compiled


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_announcement_that_misses_its_round_holds_the_next(has_ended):
    rounds = planned(TWO_OF_THREE)
    assert without_worker_2(rounds, 0)
    if has_ended:
        finish(rounds, 0)
    rounds.announce_compilation(2, 0, 1.1, 10.0)
    if not has_ended:
        finish(rounds, 0)
    assert not without_worker_2(rounds, 1)


def test_a_worker_that_is_far_behind_counts_as_absent_until_it_has_caught_up():
    rounds = planned(TWO_OF_THREE)
    for run in range(2):
        assert without_worker_2(rounds, run)
        finish(rounds, run)
    rounds.announce_compilation(2, 0, 2.1, 10.0)
    rounds.set_plan(2, ALL, 2.1)
    assert without_worker_2(rounds, 2)
    progress = finish(rounds, 2)
    assert not progress.has_compiled and progress.times[0].present.tolist() == [True, True, False]
    for run in range(3):
        rounds.finish(2, run, 1, Outcome.REPLAYED)
    assert not without_worker_2(rounds, 3)


@pytest.mark.parametrize(("min_fraction", "closes"), [(0.5, True), (1.0, False)])
def test_the_bound_ends_the_wait_but_respects_min_fraction(min_fraction, closes):
    rounds = planned(ALL, min_fraction=min_fraction)
    rounds.announce_compilation(2, 0, 0.0, 10.0)
    assert not without_worker_2(rounds, 0) and not rounds.tick(9.9)
    assert bool(rounds.tick(10.0)) == closes


def test_a_deadline_stays_the_users():
    rounds = Rounds(3, Deadline(0.5))
    rounds.announce_compilation(2, 0, 0.0, 10.0)
    assert not without_worker_2(rounds, 0) and rounds.tick(1.5)
