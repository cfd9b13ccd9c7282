"""`LearnedCutoff` hides delays that it has not predicted, and leaves smooth ones alone."""

import numpy as np
import pytest

from tf_syncdist.cutoff import Deadline, FullSync, LearnedCutoff, RoundTimes
from tf_syncdist.simulation.jobs import simulate
from tf_syncdist.simulation.laws import law


def healthy(rounds, workers, name="normal:0.05"):
    return law(name).sample(rounds, workers, np.random.default_rng(0))


@pytest.mark.parametrize("workers", [2, 4, 12])
@pytest.mark.parametrize("pause", [10, 1000])
def test_the_first_pause_of_a_job_costs_about_a_step(workers, pause):
    seconds = healthy(30, workers)
    seconds[20, 1] += pause
    job = simulate(seconds, LearnedCutoff(), True)
    assert (job.contributions[:20] == workers).all()
    assert job.round_seconds.sum() < seconds[:20].max(axis=1).sum() + 10 * 1.1 + 1.5


def test_a_worker_contributes_again_after_its_pause():
    seconds = healthy(50, 4)
    seconds[20, 1] += 10.5
    assert (simulate(seconds, LearnedCutoff(), True).contributions[36:] == 4).all()


def test_no_gradient_is_dropped_if_all_workers_slow_down_together():
    seconds = healthy(30, 4)
    seconds[20:] *= 10
    assert (simulate(seconds, LearnedCutoff(), True).contributions == 4).all()


def test_the_limit_follows_the_spread_of_the_step_times():
    limits = []
    for name in ("normal:0.02", "lognormal:0.3"):
        planner = LearnedCutoff().planner(4)
        for step, row in enumerate(healthy(60, 4, name)):
            planner.observe(RoundTimes(step, row, row.max(), np.ones(4, bool)))
        limits.append(planner.plan().limit_seconds)
    assert limits[0] < 1.2 and limits[1] > 1.6


def test_smooth_delays_lose_less_than_with_a_constant_limit():
    seconds = healthy(200, 4, "lognormal:0.3")
    full, learned, constant = (
        simulate(seconds, policy, True).throughput
        for policy in (FullSync(), LearnedCutoff(), Deadline(0.4))
    )
    assert constant < 0.95 * full and learned > 0.98 * full


def test_the_limit_respects_min_fraction():
    seconds = healthy(30, 4)
    seconds[20, :2] += (10, 30)
    assert simulate(seconds, LearnedCutoff(min_fraction=0.75)).contributions.min() == 3
    assert simulate(seconds, LearnedCutoff()).contributions[20] == 2


@pytest.mark.parametrize(("min_gain", "contributions"), [(0.1, 3), (5.0, 4), (None, 4)])
def test_the_limit_respects_min_gain(min_gain, contributions):
    seconds = healthy(30, 4, "normal:0.01")
    seconds[20, 0] += 3
    assert simulate(seconds, LearnedCutoff(min_gain=min_gain)).contributions[20] == contributions
