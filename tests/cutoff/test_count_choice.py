"""An adaptive cutoff drops gradients only for a clear gain, although late workers stay busy."""

import numpy as np
import pytest

from tf_syncdist.cutoff import (
    BackupWorkers,
    Elfving,
    FullSync,
    LearnedCutoff,
    OrderStatistics,
    RoundTimes,
)
from tf_syncdist.simulation.jobs import simulate

ROUND, WORKER = np.ogrid[:200, :4]
NOISE = np.random.default_rng(0).normal(1, 0.03, (200, 4))
SECONDS = {
    "equal": NOISE,
    "half_slow": NOISE * (1 + (WORKER < 2)),
    "one_slow": NOISE * (1 + 2 * (WORKER == 0)),
    "moving": NOISE * (1 + 2 * (WORKER == ROUND // 20 % 4)),
    "recovering": NOISE * (1 + 2 * ((WORKER == 0) & (ROUND < 50))),
    "pauses": NOISE + 6 * ((WORKER == ROUND // 10 % 4) & (ROUND % 10 == 0)),
}


def job(name, policy):
    return simulate(SECONDS[name], policy, late_workers_stay_busy=True)


@pytest.mark.parametrize("name", SECONDS)
@pytest.mark.parametrize("policy", [OrderStatistics, LearnedCutoff, Elfving])
def test_it_is_never_much_slower_than_waiting(policy, name):
    assert job(name, policy()).throughput > 0.97 * job(name, FullSync()).throughput


@pytest.mark.parametrize("name", ["one_slow", "moving"])
@pytest.mark.parametrize("policy", [OrderStatistics, LearnedCutoff])
def test_it_keeps_up_with_a_backup_worker(policy, name):
    assert job(name, policy()).throughput > 0.95 * job(name, BackupWorkers(1)).throughput


def test_only_the_papers_rule_discards_data_for_no_gain():
    assert job("half_slow", LearnedCutoff()).contributions.mean() == 4
    assert job("half_slow", LearnedCutoff(min_gain=None)).contributions.mean() < 3


def test_a_worker_that_has_recovered_takes_part_again():
    assert job("recovering", LearnedCutoff()).contributions[70:].min() == 4


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("is_slow_first", "count"), [(False, 3), (True, 4)])
def test_the_learned_cutoff_forgets_a_long_past_when_the_cluster_changes(
    is_slow_first, count, seed
):
    # Step times with rare hiccups favor the predictor that pools up to 200 rounds.
    rounds, random = np.arange(250)[:, None], np.random.default_rng(seed)
    noise = 1 + random.exponential(0.01, (250, 4)) + 0.1 * (random.random((250, 4)) < 0.03)
    is_slow = ((rounds < 150) == is_slow_first) & (WORKER == rounds // 20 % 4)
    simulated = simulate(noise * (1 + 2 * is_slow), LearnedCutoff(), late_workers_stay_busy=True)
    contributions = simulated.contributions[162:]
    assert contributions.max() == count
    # When the load moves, the time limit drops the next slow worker before the last one is back.
    assert set(contributions[rounds[162:, 0] % 20 > 4]) == {count}


@pytest.mark.parametrize(("gap", "min_gain", "count"), [(0, 0.1, 3), (3, 0.1, 4), (3, None, 3)])
def test_the_time_between_rounds_counts(gap, min_gain, count):
    planner = OrderStatistics(min_gain=min_gain).planner(4)
    planner.observe(RoundTimes(0, np.array([1.0, 1, 1, 2]), 2.0, np.ones(4, bool), gap))
    assert planner.plan().count == count


@pytest.mark.parametrize("min_gain", [-0.1, "0.1", float("nan")])
def test_an_invalid_gain_is_refused(min_gain):
    with pytest.raises(ValueError, match="Received: min_gain="):
        LearnedCutoff(min_gain=min_gain)
