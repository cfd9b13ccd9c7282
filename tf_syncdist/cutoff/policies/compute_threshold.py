"""The compute threshold: the time within a step after which workers start no more microbatches."""

import collections
import math
from typing import Any

import numpy as np

# Number of thresholds compared, from one microbatch per worker to all microbatches.
_CANDIDATES = 64

# Microbatches are dropped only if that raises throughput by more than this fraction.
_WORTH = 0.02


def is_begun(number: Any, elapsed_seconds: Any, threshold_seconds: float) -> Any:
    """Returns whether a worker starts microbatch `number`. Accepts scalars or arrays.

    The first microbatch always starts, so that every worker contributes to every round. Later ones
    start only while the elapsed time is below the threshold.
    """
    return (number == 0) | (elapsed_seconds < threshold_seconds)


class ComputeThreshold:
    """Chooses the compute threshold that maximizes microbatches per second over recent rounds.

    No worker starts a microbatch after the threshold, and a round ends when all workers have
    finished their current one. The times of skipped microbatches are imputed from the same worker's
    measured times.

    References:
        Giladi, Gottlieb, Shkolnik, Karnieli, Banner, Hoffer, Levy, Soudry: DropCompute: simple and
        more robust distributed synchronous training via compute variance reduction,
        arXiv 2306.10598.
    """

    def __init__(self, window: int = 10) -> None:
        self._seconds: collections.deque[np.ndarray] = collections.deque(maxlen=window)
        # Per round: the sorted start times of all workers' microbatches and, for each, the time at
        # which the round would have ended had no later microbatch started.
        self._rounds: collections.deque[tuple[np.ndarray, np.ndarray]]
        self._rounds = collections.deque(maxlen=window)

    def observe(self, seconds: np.ndarray, overhead_seconds: float = 0.0) -> None:
        """Records the microbatch times of a completed round.

        Args:
            seconds: float64, [num_workers, microbatches]. Duration of each microbatch; NaN for
                skipped microbatches and absent workers.
            overhead_seconds: Duration of the round minus the slowest worker's compute time.
        """
        self._seconds.append(seconds)
        filled = self._filled(seconds)
        ends = filled.cumsum(axis=1)
        begins = (ends - filled).reshape(-1)
        begins[:: filled.shape[1]] = 0
        order = np.argsort(begins, kind="stable")
        latest = np.maximum.accumulate(ends.reshape(-1)[order])
        self._rounds.append((begins[order], latest + overhead_seconds))

    def plan(self) -> float:
        rounds = [(begins, ends) for begins, ends in self._rounds if len(begins)]
        later = np.unique(np.concatenate([[0.0], *(begins for begins, _ in rounds)]))[1:]
        if not len(later):
            return math.inf
        chosen = np.linspace(0, len(later) - 1, _CANDIDATES).astype(int)
        candidates = np.append(later[chosen], math.inf)
        used, seconds = np.zeros(len(candidates)), np.zeros(len(candidates))
        for begins, ends in rounds:
            begun = np.searchsorted(begins, candidates)
            used += begun
            seconds += ends[begun - 1]
        rates = used / np.maximum(seconds, 1e-12)
        return float(candidates[np.flatnonzero(rates >= (1 - _WORTH) * rates.max())[-1]])

    def _filled(self, seconds: np.ndarray) -> np.ndarray:
        """Returns the microbatch times of present workers, with skipped microbatches imputed."""
        there = np.flatnonzero(~np.isnan(seconds).all(axis=1))
        filled = seconds[there]
        for worker, row in zip(there, filled, strict=True):
            missing = np.isnan(row)
            if missing.any():
                own = np.concatenate([one[worker] for one in self._seconds])
                row[missing] = np.resize(own[~np.isnan(own)], missing.sum())
        return filled
