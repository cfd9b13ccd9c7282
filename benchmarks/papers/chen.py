"""Chen et al.: Revisiting Distributed Synchronous SGD, arXiv 1604.00981."""

from __future__ import annotations

import functools

import numpy as np

from benchmarks.papers import jobs
from benchmarks.papers.claims import Paper, Verdict, near, paired, shown
from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.cutoff.policies.replay import static_throughputs
from tf_syncdist.mixing.center_policies import AsyncCenter
from tf_syncdist.simulation import laws
from tf_syncdist.simulation.jobs import simulate

PAPER = Paper("chen", "Chen et al.: Revisiting Distributed Synchronous SGD, arXiv 1604.00981")


@functools.cache
def _seconds() -> np.ndarray:
    """Returns step times of 100 workers."""
    return laws.law("chen2016").sample(40_000, 100, np.random.default_rng(0))


def _mean_staleness(seconds: np.ndarray, layers: int = 1) -> np.ndarray:
    """Returns each layer's mean staleness: the updates between a worker's read and its write.

    The forward pass reads the first layer first, and the backward pass changes it last. All layers
    take equally long.

    Args:
        seconds: float64, [steps, workers]. How long each worker computes for each step.
    """
    ends = seconds.cumsum(axis=0)
    begins = ends - seconds
    found = np.empty(layers)
    for layer in range(layers):
        read = begins + seconds * layer / (3 * layers)
        written = ends - seconds * 2 * layer / (3 * layers)
        everybody = np.sort(written, axis=None)
        between = np.searchsorted(everybody, written) - np.searchsorted(
            everybody, read, side="right"
        )
        # Skip the first and last steps, during which not all workers are running.
        part = slice(len(seconds) // 4, 3 * len(seconds) // 4)
        found[layer] = between[part].mean()
    return found


@PAPER.check(
    "f1",
    "The `chen2016` distribution is calibrated: the 98th of 100 gradients arrives within 2 "
    "s in most steps, the 100th in few",
)
def _kth_worker() -> tuple[str, bool]:
    order = np.sort(_seconds(), axis=1)
    shares = (order[:, [97, 99]] < 2).mean(axis=0)
    last = order[:, 97:].mean(axis=0)
    figure = f"{shown(shares, '{:.2f}')}; the last three after {shown(last)} s"
    return figure, near(shares, [0.88, 0.29], 0.03) and near(last, [1.91, 2.51, 4.75], 0.02)


@PAPER.check("f1'", "Correlated stragglers (`chen2016:3`) lower that fraction for the 98th to 0.80")
def _slow_together() -> tuple[str, bool]:
    random = np.random.default_rng(1)
    alone, together = (
        np.sort(laws.law(name).sample(20_000, 100, random), axis=1)[:, [97, 99]]
        for name in ("chen2016", "chen2016:3")
    )
    shares = [float((order[:, 0] < 2).mean()) for order in (alone, together)]
    everybody = float((together[:, 1] < 2).mean())
    figure = f"{shares[0]:.2f} if independent, {shares[1]:.2f} if not"
    return figure, shares[0] > 0.86 and near(shares[1], 0.80, 0.03) and near(everybody, 0.3, 0.1)


@PAPER.check("f2", "With `chen2016` and 100 workers, throughput peaks at N = 94 to 96")
def _best_number() -> tuple[str, bool]:
    throughputs = static_throughputs(_seconds())
    best, gain = int(throughputs.argmax()) + 1, throughputs.max() / throughputs[-1]
    loss = 1 - throughputs[95] / throughputs.max()
    figure = (
        f"N = {best}; N = 96 gives {100 * loss:.1f} % less, and full sync is {gain:.2f} x slower"
    )
    return figure, best in (94, 95, 96) and loss < 0.01 and gain > 2.6


@PAPER.claim(
    "f2'",
    "On 100 machines, training converges fastest with N = 96 workers and b = 4 backup workers",
    Verdict.TREND,
    note="Calculated for five assumed returns to batch size, with step times fitted to the "
    "paper's†",
)
def _best_number_to_converge() -> tuple[str, bool]:
    counts, means = np.arange(1.0, 101), np.sort(_seconds(), axis=1).mean(axis=0)
    times = [counts**-gamma * means for gamma in (1, 0.95, 0.85, 0.7, 0.5)]
    best = [int(np.argmin(t)) + 1 for t in times]
    worst = max(t[95] / t.min() for t in times) - 1
    figure = (
        f"the best N is {min(best)} to {max(best)}; N = 96 takes at most {100 * worst:.1f} % longer"
    )
    return figure, np.abs(np.array(best) - [95, 94, 94, 93, 91]).max() <= 1 and worst < 0.025


@PAPER.claim(
    "f3",
    "With 50 workers, the speed-up per machine peaks at +9.5 % with b = 3",
    Verdict.TREND,
    note="Simulated. The claim is from the related TensorFlow paper (OSDI 2016)",
)
def _speed_up_per_machine() -> tuple[str, bool]:
    draws = laws.law("chen2016").sample(40_000, 55, np.random.default_rng(3))
    medians = [np.median(np.sort(draws[:, : 50 + b], axis=1)[:, 49]) for b in range(6)]
    gains = [medians[0] / medians[b] * 50 / (50 + b) - 1 for b in range(6)]
    best = int(np.argmax(gains))
    figure = f"+{100 * max(gains):.1f} % at b = {best}, +{100 * gains[3]:.1f} % at b = 3"
    return figure, best in (2, 3) and near(max(gains), 0.093, 0.1)


def _loss_with_delay(delay: int, rate: float, curvature: float = 1.0, steps: int = 2000) -> float:
    """Returns how far parameters are from the minimum when gradients are `delay` updates old."""
    center, policy = np.ones(1), AsyncCenter()
    read = [center] * (delay + 1)
    for _ in range(steps):
        center, _ = policy.mix(center, -rate * curvature * read.pop(0))
        read.append(center)
        if abs(center[0]) > 1e3:
            break
    return float(abs(center[0]))


@PAPER.claim(
    "f4",
    "Asynchronous SGD applies stale gradients, which lowers accuracy",
    Verdict.TREND,
    note="Shows lower stability on a quadratic; accuracy was not measured",
)
def _staleness() -> tuple[str, bool]:
    seconds = laws.law("chen2016").sample(300, 40, np.random.default_rng(5))
    mean = float(_mean_staleness(seconds)[0])
    delays = (0, 1, 10, 20, 50)
    largest = [2 * np.sin(np.pi / (2 * (2 * s + 1))) for s in delays]
    holds = all(
        _loss_with_delay(s, 0.95 * rate) < 0.5 and _loss_with_delay(s, 1.05 * rate) > 2
        for s, rate in zip(delays, largest, strict=True)
    )
    rates = paired("{:.3g} at staleness {}", largest, delays)
    figure = f"mean staleness {mean:.1f} with N = 40. Largest stable learning rate: {rates}"
    return figure, holds and near(mean, 39, 0.02)


@PAPER.claim(
    "f5",
    "Gradients of the lower layers are staler than those of the upper layers†",
    Verdict.TREND,
    note="Simulated, with 40 workers",
)
def _staleness_by_layer() -> tuple[str, bool]:
    seconds = laws.law("chen2016").sample(300, 40, np.random.default_rng(5))
    layers = _mean_staleness(seconds, layers=18)
    figure = "staleness " + paired("{:.0f} in layer {}", layers[[0, 9, 17]], (1, 10, 18))
    return figure, layers[0] > 38 and (np.diff(layers) < 0).all()


@PAPER.check(
    "f6",
    "Without backup workers, N workers match one process with the global batch",
    is_quick=False,
)
def _whole_batch() -> tuple[str, bool]:
    off = float(np.abs(jobs.weights(2)["sync"] - jobs.weights(1)["none"]).max())
    return f"2 workers: weights differ by {off:.0e} at most", off < 1e-5


@PAPER.check("f7", "Each step uses N gradients and drops at most b")
def _every_gradient_is_accounted_for() -> tuple[str, bool]:
    seconds = laws.law("chen2016").sample(300, 100, np.random.default_rng(4))
    outcome = simulate(seconds, BackupWorkers(4), late_workers_stay_busy=True)
    used, dropped = int(outcome.contributed.sum()), int(outcome.dropped.sum())
    figure = f"{used:,} used in 300 steps with N = 96, {dropped:,} dropped with b = 4"
    return figure, used == 96 * 300 and dropped <= 4 * 300
