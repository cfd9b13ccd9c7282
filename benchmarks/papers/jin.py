"""Jin, Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581."""

from __future__ import annotations

import functools
from collections.abc import Callable

import numpy as np

from benchmarks.papers import jobs
from benchmarks.papers.claims import Paper, Verdict, near, shown
from tf_syncdist.mixing import averaging, gossip
from tf_syncdist.mixing.center_policies import ElasticCenter
from tf_syncdist.simulation import asynchronous, laws

PAPER = Paper(
    "jin", "Jin, Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581"
)


def pull_round(models: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Returns models after a round in which each pulls from what all have published before it."""
    partners = [gossip.drawn(random, len(models)) for _ in models]
    return gossip.pulled(models, models[partners])


def push_round(models: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Returns models after a round in which all workers push before any worker averages."""
    partners = np.array([gossip.drawn(random, len(models)) for _ in models])
    after = []
    for worker, model in enumerate(models):
        come = (partners == worker) & (np.arange(len(models)) != worker)
        itself = partners[worker] == worker
        after.append(gossip.pushed(model, models[come].sum(0), int(come.sum()), itself))
    return np.array(after)


def _variance(models: np.ndarray) -> float:
    return float(np.sum((models - models.mean(0)) ** 2))


@functools.cache
def _after_a_round(mix: Callable, workers: int) -> tuple[float, float]:
    """Returns what is left of the variance, and how far the mean has moved, by V / p^2."""
    random, ratios, drifts = np.random.default_rng(workers), [], []
    for _ in range(300):
        models = random.normal(size=(workers, 200))
        after = mix(models, random)
        ratios.append(_variance(after) / _variance(models))
        drift = np.sum((after.mean(0) - models.mean(0)) ** 2)
        drifts.append(workers**2 * drift / _variance(models))
    return float(np.mean(ratios)), float(np.mean(drifts))


@PAPER.check(
    "f1",
    "One gossip round leaves half of the variance between models with pull, more with push",
)
def _mixing() -> tuple[str, bool]:
    pull, push = ([_after_a_round(mix, p)[0] for p in (8, 128)] for mix in (pull_round, push_round))
    figure = f"pull {shown(pull)}, push {shown(push)} with 8 and 128 workers"
    return figure, near(pull, [0.469, 0.498], 0.02) and near(push, [0.601, 0.629], 0.02)


@PAPER.check(
    "f2",
    "Gossip shifts the mean of p models with spread V; elastic averaging preserves their sum",
)
def _kept() -> tuple[str, bool]:
    drift = _after_a_round(pull_round, 16)[1]
    random = np.random.default_rng(0)
    models, center, policy = random.normal(size=(8, 50)), random.normal(size=50), ElasticCenter(0.1)
    total = models.sum(0) + center
    for _ in range(100):
        worker, before = random.integers(8), center
        center, _ = policy.mix(before, models[worker])
        models[worker] += before - center
    off = float(np.abs(models.sum(0) + center - total).max())
    return f"by {drift:.2f} V / p^2; sum off by {off:.0e}", near(drift, 0.25, 0.08) and off < 1e-11


def _stationary(name: str, workers: int) -> tuple[float, float]:
    """Returns the spread of the models and the error of the common one at the minimum."""
    strategy, random = asynchronous.STRATEGIES[name], np.random.default_rng(0)
    models, common = np.zeros((workers, 400)), np.zeros(400)

    def step(at: np.ndarray) -> np.ndarray:
        return -0.1 * (at + random.standard_normal(at.shape))

    spreads, errors = [], []
    for run in range(400):
        models, common = strategy.step(models, common, step, random)
        if run >= 60:
            spreads.append(np.var(models, axis=0).mean())
            errors.append(np.mean(common**2))
    return float(np.mean(spreads)), float(np.mean(errors))


@PAPER.check("f3", "Replicas differ, but their average is nearly as accurate as with all-reduce")
def _noise() -> tuple[str, bool]:
    spreads, ratios = [], []
    for workers in (8, 32):
        _, exact = _stationary("sync", workers)
        for name in ("gossip", "elastic"):
            spread, error = _stationary(name, workers)
            spreads.append(spread)
            ratios.append(error / exact)
    figure = f"errors {shown(ratios, '{:.2f}')} x all-reduce's (gossip, elastic; 8 and 32 workers)"
    within = [0.006 < s < 0.009 for s in spreads[::2]] + [0.02 < s < 0.05 for s in spreads[1::2]]
    return figure, all(within) and max(ratios[::2]) < 1.5 and max(ratios[1::2]) < 1.15


@PAPER.check("f4", "Elastic averaging is stable with the default moving rate 0.8 / p")
def _stable() -> tuple[str, bool]:
    def size_after(workers: int, rate: float) -> float:
        models, center = np.ones(workers), 0.0
        for _ in range(800):
            given = averaging.correction_of(models, center, rate)
            models, center = 0.95 * models - given, center + given.sum()
        return float(np.abs(models).max())

    found = []
    for workers in (1, 2, 4, 16, 100):
        largest = averaging.largest_stable_correction(workers)
        # What the strategy takes by default.
        found.append(size_after(workers, averaging.default_moving_rate(workers)) < 0.1)
        found.append(size_after(workers, 1.05 * largest) > 10)
    return "stable for 1 to 100 workers; the limit is 2 / (p + 1)", all(found)


@functools.cache
def _speeds(workers: int) -> dict[str, float]:
    """Returns steps per second of all workers together."""
    seconds = laws.law("lognormal:0.3").sample(200, workers, np.random.default_rng(0))
    return {
        name: workers / asynchronous.step_seconds(strategy, seconds, exchange_seconds=0.02)
        for name, strategy in asynchronous.STRATEGIES.items()
    }


@PAPER.claim(
    "f5",
    "All-reduce is limited by its barrier and elastic averaging by its server; gossip has neither",
    Verdict.TREND,
    note="Simulated",
)
def _scaling() -> tuple[str, bool]:
    few, many = _speeds(16), _speeds(128)
    gains = {name: many[name] / few[name] for name in few}
    figure = ", ".join(f"{n} {gains[n]:.1f} x" for n in ("elastic", "gossip", "sync"))
    holds = gains["elastic"] < 2 and gains["gossip"] > 7.8 and few["sync"] < 0.65 * few["elastic"]
    crossing = next(
        p for p in (4, 8, 16, 32, 64, 128) if _speeds(p)["sync"] > _speeds(p)["elastic"]
    )
    figure = (
        f"speed with 128 workers against 16: {figure}; sync ahead of elastic from {crossing} on"
    )
    return figure, holds and crossing in (32, 64)


@PAPER.check(
    "f6",
    "With one worker, the synchronous and asynchronous strategies match plain Keras",
    is_quick=False,
)
def _alone() -> tuple[str, bool]:
    plain, *others = jobs.weights(1).values()
    equal = sum(np.array_equal(plain, other) for other in others)
    return f"{equal} of {len(others)} strategies are bit-identical", equal == len(others)


@PAPER.claim(
    "f7",
    "Elastic averaging and gossip converge faster up to about 32 nodes; all-reduce scales "
    "better up to about 100",
    Verdict.TREND,
    note="Simulated on a quadratic. Elastic averaging only: gossip does not show this trend",
)
def _time_to_loss() -> tuple[str, bool]:
    ratios = []
    for workers in (8, 64):
        times = {}
        for name in ("sync", "elastic"):
            strategy = asynchronous.STRATEGIES[name]
            steps = asynchronous.steps_to_loss(strategy, workers, noise=3.0, target=0.05)
            times[name] = (steps or np.inf) / _speeds(workers)[name]
        ratios.append(times["elastic"] / times["sync"])
    figure = f"elastic takes {ratios[0]:.2f} of all-reduce's time with 8, {ratios[1]:.2f} with 64"
    return figure, ratios[0] < 0.95 and ratios[1] > 1.05
