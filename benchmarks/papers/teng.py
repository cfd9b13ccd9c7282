"""Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209."""

from __future__ import annotations

import numpy as np

from benchmarks.papers.claims import Paper, Verdict, near, shown
from examples.mnist_data import load_digits
from tf_syncdist.cutoff import Elfving, FullSync, LearnedCutoff, RoundTimes
from tf_syncdist.cutoff.policies.order_statistics import normal_scores
from tf_syncdist.cutoff.policies.replay import oracle_throughput, replay, static_throughputs
from tf_syncdist.cutoff.predictors.smoothing import Smoother
from tf_syncdist.simulation import laws
from tf_syncdist.simulation.jobs import SimulatedJob, simulate

PAPER = Paper("teng", "Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209")

_WORKERS = 158
_LEAST = 40


def _regimes(rounds: int, factor: float = 2.5, workers: int = _WORKERS) -> np.ndarray:
    law = laws.law(f"regime_switching:{factor}")
    return law.sample(rounds, workers, np.random.default_rng(0))


@PAPER.check("f1", "Elfving's formula matches sampled order statistics")
def _elfving() -> tuple[str, bool]:
    errors = []
    for cv in (0.05, 0.3):
        means = np.sort(np.random.default_rng(1).normal(1, cv, (10_000, _WORKERS)), axis=1).mean(0)
        errors.append(np.abs((1 + cv * normal_scores(_WORKERS)) / means - 1)[4:-4].max())
    return f"off by {100 * max(errors):.1f} % at most", max(errors) < 0.01


@PAPER.check(
    "f2",
    "`Elfving` finds the best cutoff for normal step times with deviations of 0.05 to 0.3",
)
def _best_cutoff_of_normal_times() -> tuple[str, bool]:
    # From an independent simulation, for deviations of 0.05, 0.1, 0.2 and 0.3.
    expected = {
        158: ([156, 153, 146, 140], [0.011, 0.039, 0.106, 0.176]),
        2175: ([2136, 2094, 2009, 1923], [0.042, 0.099, 0.214, 0.325]),
    }
    holds, figures = True, []
    for workers, (counts, gains) in expected.items():
        found, gained = [], []
        for cv in (0.05, 0.1, 0.2, 0.3):
            rounds = 4000 if workers < 1000 else 400
            seconds = laws.law(f"normal:{cv}").sample(rounds, workers, np.random.default_rng(2))
            throughputs = static_throughputs(seconds)
            gained.append(throughputs.max() / throughputs[-1] - 1)
            planner = Elfving(min_gain=None).planner(workers)
            for row in seconds[:20]:
                planner.observe(RoundTimes(0, row, row.max(), np.ones(workers, bool)))
            found.append(planner.plan().count)
        holds &= near(found, counts, 0.01) and np.allclose(gained, gains, atol=0.006)
        figures.append(f"{shown(found, '{:.0f}')} of {workers}")
    return "; ".join(figures), holds


@PAPER.claim(
    "f3",
    "A predicted cutoff gives a higher gradient throughput than a static one",
    Verdict.TREND,
    note="Simulated, with 158 workers whose hosts change speed",
)
def _prediction() -> tuple[str, bool]:
    seconds = _regimes(1000)
    oracle = oracle_throughput(seconds, _LEAST)
    static = static_throughputs(seconds)
    learned, elfving = (
        simulate(seconds, policy).throughput / oracle
        for policy in (LearnedCutoff(min_gain=None), Elfving(min_gain=None))
    )
    best, full = static.max() / oracle, static[-1] / oracle
    figure = (
        f"relative to an oracle: predicted {learned:.2f}, best static {best:.2f}, full sync "
        f"{full:.2f}, Elfving {elfving:.2f}"
    )
    return figure, learned > 0.92 and learned > best + 0.1 > full + 0.1 and elfving < best


class _Imputing(Smoother):
    """A smoother that replaces the censored step times of late workers with naive estimates."""

    def __init__(self, late: str) -> None:
        super().__init__(_WORKERS)
        self._late = late
        self._dice = np.random.default_rng(0)

    def observe(self, times: RoundTimes) -> None:
        late = np.isnan(times.seconds)
        seconds = times.seconds.copy()
        if self._late == "cutoff":
            seconds[late] = times.closed_seconds
        elif self._late == "others":
            seconds[late] = self._dice.choice(seconds[~late], late.sum())
        super().observe(times._replace(seconds=seconds))


class _Knowing(Smoother):
    """A smoother that observes the true step times of late workers."""

    def __init__(self, seconds: np.ndarray) -> None:
        super().__init__(_WORKERS)
        self._seconds = seconds

    def observe(self, times: RoundTimes) -> None:
        super().observe(times._replace(seconds=self._seconds[times.run]))


@PAPER.check(
    "f4",
    "Treating late workers' step times as censored is nearly as good as knowing them",
)
def _late_times() -> tuple[str, bool]:
    seconds = _regimes(1000, factor=1.6)
    oracle = oracle_throughput(seconds, _LEAST)
    predictors = [_Knowing(seconds), Smoother(_WORKERS), _Imputing("cutoff"), _Imputing("others")]
    true, late, cutoff, others = (
        replay(p, seconds, _LEAST, full_rounds=20) / oracle for p in predictors
    )
    figure = (
        f"relative to an oracle: known {true:.3f}, censored {late:.3f}, set to the cutoff "
        f"{cutoff:.3f}, resampled {others:.3f}"
    )
    return figure, true - late < 0.01 and late > cutoff + 0.01 and cutoff > others + 0.01


def _seconds_to_accuracy(job: SimulatedJob, target: float) -> tuple[int, float]:
    """Trains on digits with as many examples as were in time, 4 of each worker.

    Returns after how many updates and seconds the test accuracy is reached.
    """
    data = load_digits()
    images, tests = (x.reshape(len(x), -1).astype(np.float64) for x in (data.x_train, data.x_test))
    wanted = np.eye(10)[data.y_train]
    random = np.random.default_rng(0)
    weights = np.zeros((images.shape[1], 10))
    for step, contributions in enumerate(job.contributions):
        batch = random.integers(0, len(images), 4 * contributions)
        logits = images[batch] @ weights
        odds = np.exp(logits - logits.max(axis=1, keepdims=True))
        error = odds / odds.sum(axis=1, keepdims=True) - wanted[batch]
        weights -= 0.1 * images[batch].T @ error / len(batch)
        if ((tests @ weights).argmax(axis=1) == data.y_test).mean() >= target:
            return step + 1, float(job.round_seconds[: step + 1].sum())
    return len(job.contributions), float("inf")


@PAPER.claim(
    "f5",
    "Dropping stragglers sometimes also speeds up convergence in wall-clock time",
    Verdict.TREND,
    note="Linear model, simulated step times",
)
def _time_to_accuracy() -> tuple[str, bool]:
    seconds = _regimes(1000)
    (full_steps, full), (steps, learned) = (
        _seconds_to_accuracy(simulate(seconds, policy), 0.93)
        for policy in (FullSync(), LearnedCutoff(min_gain=None))
    )
    figure = (
        f"93 % accuracy after {steps} updates instead of {full_steps}, in {learned / full:.2f} of "
        "the time"
    )
    return figure, steps < 1.1 * full_steps and learned < 0.9 * full
