"""Predictors: what they expect, and what late workers tell them."""

from collections.abc import Callable

import numpy as np
import pytest

from tf_syncdist.cutoff.policies import replay
from tf_syncdist.cutoff.predictors import markov
from tf_syncdist.cutoff.predictors.last_rounds import LastRounds
from tf_syncdist.cutoff.predictors.markov import Markov
from tf_syncdist.cutoff.predictors.predictor import Experts, Predictor
from tf_syncdist.cutoff.predictors.smoothing import Smoother

from .regimes import regimes, round_times

NUM_WORKERS, NODES = 24, 4
TRAINING = regimes(800, NUM_WORKERS, NODES, 2.5, seed=1)
CHAINS = markov.fit(np.log(TRAINING), np.ones(TRAINING.shape, bool))

EVERYBODY = np.ones(NUM_WORKERS, bool)

MAKERS: dict[str, Callable[[], Predictor]] = {
    "smoother": lambda: Smoother(NUM_WORKERS),
    "markov": lambda: Markov(CHAINS),
    "experts": lambda: Experts({"one": Smoother(NUM_WORKERS), "two": Markov(CHAINS)}),
}


def fed(predictor: Predictor, seconds: np.ndarray, count: int | None = None) -> Predictor:
    for run, row in enumerate(seconds):
        predictor.observe(round_times(row, count, run))
    return predictor


def medians(predictor: Predictor) -> np.ndarray:
    return np.median(predictor.samples(EVERYBODY), axis=0)


@pytest.mark.parametrize("name", MAKERS)
def test_equal_rounds_give_equal_draws_and_draws_are_times(name: str) -> None:
    rounds = TRAINING[:60]
    one, two = fed(MAKERS[name](), rounds, 18), fed(MAKERS[name](), rounds, 18)
    drawn = one.samples(EVERYBODY)
    assert drawn.dtype == np.float32 and drawn.shape == (100, NUM_WORKERS)
    assert np.isfinite(drawn).all() and (drawn > 0).all()
    np.testing.assert_array_equal(drawn, two.samples(EVERYBODY))
    # Whoever asks may overwrite them, as often as it asks.
    drawn[:] = np.nan
    assert np.isfinite(one.samples(EVERYBODY)).all()
    times = round_times(TRAINING[60], 18)
    assert one.log_score(times) == two.log_score(times)


@pytest.mark.parametrize("name", MAKERS)
def test_workers_are_expected_to_go_on_as_they_were(name: str) -> None:
    seconds = regimes(40, NUM_WORKERS, NODES, 1.0, seed=2)
    seconds[20:, :6] *= 2.5
    predictor = fed(MAKERS[name](), seconds)
    expected = np.r_[np.full(6, 2.5), np.full(18, 1.0)]
    np.testing.assert_allclose(medians(predictor), expected, rtol=0.06)


@pytest.mark.parametrize("name", MAKERS)
def test_late_workers_are_expected_to_be_late_again_and_to_be_in_when_they_were(name: str) -> None:
    seconds = regimes(60, NUM_WORKERS, NODES, 1.0, seed=2)
    seconds[20:40, :6] *= 2.5
    # Their first slow round ended before they were in, and so do all that follow.
    predictor = fed(MAKERS[name](), seconds[:20])
    fed(predictor, seconds[20:40], 18)
    late = medians(predictor)[:6]
    assert (late > seconds[20:40, 6:].max(axis=1).mean()).all()
    if name == "markov":
        np.testing.assert_allclose(late, 2.5, rtol=0.06)
    fed(predictor, seconds[40:44])
    np.testing.assert_allclose(medians(predictor), 1.0, rtol=0.1)


@pytest.mark.parametrize("name", MAKERS)
def test_a_worker_that_is_known_to_be_slow_stays_so_while_it_is_not_waited_for(name: str) -> None:
    seconds = regimes(80, NUM_WORKERS, NODES, 1.0, seed=2)
    seconds[10:, :6] *= 2.5
    predictor = fed(MAKERS[name](), seconds[:20])
    fed(predictor, seconds[20:], 18)
    np.testing.assert_allclose(medians(predictor)[:6], 2.5, rtol=0.1)


def test_workers_that_are_late_against_all_chance_have_jumped_as_far_as_others_did() -> None:
    seconds = regimes(41, NUM_WORKERS, NODES, 1.0, seed=2)
    seconds[10:20, :6] *= 2.5
    smoother = fed(Smoother(NUM_WORKERS), seconds[:30])
    # Workers that are late by chance stay where they are.
    fed(smoother, seconds[30:38], 20)
    np.testing.assert_allclose(medians(smoother), 1.0, rtol=0.1)
    seconds[38:, 18:] *= 2.5
    fed(smoother, seconds[38:], 18)
    np.testing.assert_allclose(medians(smoother), np.r_[np.ones(18), np.full(6, 2.5)], rtol=0.1)


@pytest.mark.parametrize("name", MAKERS)
def test_an_absent_worker_is_neither_late_nor_early(name: str) -> None:
    seconds = regimes(50, NUM_WORKERS, NODES, 1.0, seed=2)
    predictor = fed(MAKERS[name](), seconds[:20])
    for row in seconds[20:]:
        times = round_times(row)
        times.present[0], times.seconds[0] = False, np.nan
        predictor.observe(times)
    np.testing.assert_allclose(medians(predictor), 1.0, rtol=0.06)


@pytest.mark.parametrize("name", MAKERS)
def test_what_was_likely_scores_higher(name: str) -> None:
    seconds = regimes(41, NUM_WORKERS, NODES, 1.0, seed=2)
    predictor = fed(MAKERS[name](), seconds[:40])
    likely = predictor.log_score(round_times(seconds[40]))
    assert likely > predictor.log_score(round_times(seconds[40] * 1.5)) + 1
    late = np.where(np.arange(NUM_WORKERS) < 6, seconds[40] * 3, seconds[40])
    assert predictor.log_score(round_times(late, 18)) < likely - 0.5
    # That the last of them is late by a little says little.
    assert predictor.log_score(round_times(seconds[40], 23)) > likely - 0.5
    # Nothing is as unlikely as to outweigh everything else.
    assert predictor.log_score(round_times(seconds[40] * 1e6)) > -8


@pytest.mark.parametrize("name", ["smoother", "markov"])
def test_draws_know_that_a_node_slows_down_as_a_whole(name: str) -> None:
    # Of 400 workers on 40 nodes, two or three nodes change in every ten rounds.
    seconds = regimes(700, 400, 40, 2.5, seed=5)
    predictor: Predictor = Smoother(400)
    if name == "markov":
        predictor = Markov(markov.fit(np.log(seconds[:450]), np.ones((450, 400), bool)))
    fed(predictor, seconds[450:])
    slow_now = seconds[-1] > 1.7
    drawn = predictor.samples(~slow_now) > 1.7
    node = (np.arange(400) // 10)[~slow_now]
    of_node = np.stack([drawn[:, node == i].mean(axis=1) for i in np.unique(node)], axis=1)
    # Nodes are slow as a whole or not at all, about one in a hundred.
    assert ((of_node > 0.8) | (of_node < 0.2)).mean() > 0.99
    assert 0.002 < (of_node > 0.8).mean() < 0.03


def test_experts_follow_the_better_one_and_change_over_within_a_few_rounds() -> None:
    experts = Experts({"markov": Markov(CHAINS), "smoother": Smoother(NUM_WORKERS)})
    assert experts.followed == "markov"
    fed(experts, TRAINING[:100])
    assert experts.followed == "markov"
    # A cluster that the chains know nothing of.
    changed = TRAINING[100:140] * 1.5
    followed = []
    for row in changed:
        experts.observe(round_times(row))
        followed.append(experts.followed)
    assert followed[15:] == ["smoother"] * 25


def test_an_expert_that_comes_later_is_followed_once_it_was_better() -> None:
    experts = Experts({"smoother": Smoother(NUM_WORKERS)})
    fed(experts, TRAINING[:100])
    past = [round_times(row) for row in TRAINING[50:100]]
    experts.add({"markov": Markov(CHAINS)}, past)
    fed(experts, TRAINING[100:160])
    assert experts.followed == "markov"


def test_where_slow_workers_are_others_each_time_the_last_rounds_predict_best() -> None:
    random = np.random.default_rng(0)
    seconds = 1 + random.pareto(3, (200, NUM_WORKERS))
    last = LastRounds()
    experts = Experts({"smoother": Smoother(NUM_WORKERS), "last": last})
    fed(experts, seconds, 20)
    assert experts.followed == "last"
    # All but the four latest are known; the law's order statistics are found from these.
    order = np.sort(seconds, axis=1).mean(axis=0)
    found = last.samples(EVERYBODY).mean(axis=0)
    np.testing.assert_allclose(found[:20], order[:20], rtol=0.12)
    # Workers that are away are not among the next.
    assert last.samples(EVERYBODY & (np.arange(NUM_WORKERS) < 9)).shape == (10, 9)


@pytest.mark.parametrize("name", MAKERS)
def test_cutoffs_by_prediction_are_near_the_oracle(name: str) -> None:
    seconds = regimes(600, NUM_WORKERS, NODES, 2.5, seed=6)
    throughput = replay.replay(MAKERS[name](), seconds, least=6, full_rounds=5)
    oracle = replay.oracle_throughput(seconds, least=6)
    static = replay.static_throughputs(seconds)
    assert throughput > 0.93 * oracle
    assert throughput > 1.1 * static.max()
    assert static.max() <= oracle
    assert static[-1] == pytest.approx(NUM_WORKERS * 600 / seconds.max(axis=1).sum())
