"""Beside automatic shares, the learned cutoff repeats a round when that is faster than waiting."""

import math

import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Rounds, SliceKey
from tf_syncdist.balancing import pause_limit
from tf_syncdist.balancing.pause_limit import PauseLimit
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from ..aggregation.contributing import SPEC

WORKERS, PART = 4, 0.25
COST = pause_limit.cost_of_repeating(1.0, PART)


def play(limit, times, deadline=None):
    """Returns the mean duration of rounds with these step times, and how many were repeated."""
    now, lost, repeated = 0.0, 0.0, 0
    for number, seconds in enumerate(times):
        arrived, latest = [], None
        for worker in np.argsort(seconds).tolist():
            missing, due = {*range(WORKERS)} - {*arrived}, math.inf
            if arrived:
                due = (
                    latest + deadline if deadline else limit.deadline(number, (), arrived, missing)
                )
            if due < now + seconds[worker]:
                limit.cut_off(number, missing)
                for late in missing:
                    limit.respond(late, now + seconds[late])
                rest = sum(now + seconds[late] - due for late in missing)
                lost, repeated, latest = lost + COST + PART * rest, repeated + 1, due
                break
            latest = now + seconds[worker]
            limit.arrive(number, worker, (), latest)
            arrived.append(worker)
        limit.end_round(has_compiled=False)
        now = latest
    return (now + lost) / len(times), repeated


def learned(times):
    limit = PauseLimit(WORKERS, min_fraction=0.25)
    play(limit, times)
    return limit


DELAYS = {
    "healthy": lambda random, shape: random.normal(0, 0.02, shape),
    "overloaded": lambda random, shape: random.lognormal(-1, 0.6, shape),
    "rare pauses": lambda random, shape: (random.random(shape) < 0.005) * 30.0,
    "short pauses": lambda random, shape: (random.random(shape) < 0.05) * 1.2,
    "exponential": lambda r, shape: (r.random(shape) < 0.03) * r.exponential(8, shape),
    "heavy tail": lambda random, shape: 0.1 * random.pareto(1.1, shape).clip(max=1000),
}


@pytest.mark.parametrize("name", DELAYS)
def test_the_limit_is_close_to_the_best_fixed_one(name):
    random, shape = np.random.default_rng(7), (1000, WORKERS)
    times = random.uniform(0.95, 1.05, shape) + DELAYS[name](random, shape)
    fixed = (play(PauseLimit(WORKERS, 0.25), times, each)[0] for each in np.geomspace(0.1, 100, 13))
    assert play(PauseLimit(WORKERS, 0.25), times)[0] <= 1.03 * min(fixed)


@pytest.mark.parametrize("name", ["healthy", "overloaded"])
def test_a_job_without_pauses_waits(name):
    times = 1 + DELAYS[name](np.random.default_rng(8), (500, WORKERS))
    assert play(PauseLimit(WORKERS, 0.25), times)[1] <= 1


def test_a_worker_that_has_become_slow_is_awaited_so_that_its_share_can_shrink():
    limit = learned(np.ones((20, WORKERS)))
    assert play(limit, np.tile([1, 1, 1, 20.0], (10, 1)))[1] == 2


def test_a_slow_worker_does_not_make_the_job_wait_for_later_pauses():
    pauses = np.array(([[1.0] * WORKERS] * 15 + [[1, 1, 4.5, 1]]) * 20)
    limit = learned(np.tile([1, 1, 1, 2.5], (30, 1)))
    assert play(limit, pauses)[1] >= 15


def test_a_compilation_is_risked_only_after_waiting_has_lost_as_much():
    limit = learned(np.ones((20, WORKERS)))
    limit.compile_seconds = [25.0] * WORKERS
    pause, healthy = [[1, 1, 1, 11.0]], [[1.0] * WORKERS] * 5
    repeated = [play(limit, np.array(healthy + pause))[1] for _ in range(4)]
    assert repeated == [0, 0, 1, 1]


def after_arrivals(shares, workers, on_absence=pb.REPEAT):
    rounds, closed = Rounds(WORKERS, FullSync(), pauses=learned(np.ones((20, WORKERS)))), ()
    for worker in workers:
        arguments = {"shares": shares, "on_absence": on_absence}
        closed = rounds.contribute(worker, SliceKey(0, 0, 0), SPEC, 30.0, **arguments).closed
    return rounds, closed


@pytest.mark.parametrize(("workers", "closes"), [([0], True), ([1, 2], False), ([3], False)])
def test_the_minimum_counts_examples(workers, closes):
    rounds, closed = after_arrivals((8, 1, 1, 0), workers)
    assert not closed and [one.absence for one in rounds.tick(100.0)] == [pb.REPEAT] * closes


def test_a_round_that_cannot_be_repeated_has_no_limit():
    rounds, _ = after_arrivals((), [0, 1, 2], pb.WAIT)
    assert not rounds.tick(100.0)


def test_a_worker_without_a_share_is_not_awaited():
    _, (closed,) = after_arrivals((8, 1, 1, 0), [0, 1, 2])
    assert not closed.absence


def test_a_slice_closes_if_all_workers_with_a_share_are_gone():
    rounds, _ = after_arrivals((1, 0, 0, 0), [1, 2, 3])
    rounds.roster.lose(0)
    assert [one.absence for one in rounds.tick(30.5)] == [pb.REPEAT]
