"""The cutoff within a worker: until when it begins microbatches, if others would wait for it."""

import collections
import math
from typing import Any

import numpy as np

# So many thresholds are compared, from "one microbatch each" to "all".
_CANDIDATES = 64

# A worker's microbatches are left out only where that makes training faster by more than this.
_WORTH = 0.02


def is_begun(number: Any, elapsed_seconds: Any, threshold_seconds: float) -> Any:
    """Returns whether a worker begins a microbatch of a round, of numbers or of arrays of them.

    The first one always is: so every worker contributes to every round. None is begun when the ones
    before it have taken as long as the threshold.
    """
    return (number == 0) | (elapsed_seconds < threshold_seconds)


class ComputeThreshold:
    """Chooses the threshold with which most microbatches per second would have been used lately.

    Nobody begins a microbatch after the threshold, and a round ends when the last worker has
    finished the one that it is in. How long a microbatch would have taken that was left out is
    taken from the worker's other ones.

    References:
        Giladi, Gottlieb, Shkolnik, Karnieli, Banner, Hoffer, Levy, Soudry: DropCompute: simple and
        more robust distributed synchronous training via compute variance reduction,
        arXiv 2306.10598.
    """

    def __init__(self, window: int = 10) -> None:
        self._seconds: collections.deque[np.ndarray] = collections.deque(maxlen=window)
        # Of each round when microbatches begin, ascending, of all workers, and when the round would
        # have been over if that one had been the last to begin.
        self._rounds: collections.deque[tuple[np.ndarray, np.ndarray]]
        self._rounds = collections.deque(maxlen=window)

    def observe(self, seconds: np.ndarray, overhead_seconds: float = 0.0) -> None:
        """Learns from a round that is over.

        Args:
            seconds: float64, [num_workers, microbatches]. How long each worker took for each
                microbatch; NaN for those that it left out, and for workers that were not there.
            overhead_seconds: How much longer the round took than the last worker computed.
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
        """Returns the times of the workers that were there, with those of what they left out."""
        there = np.flatnonzero(~np.isnan(seconds).all(axis=1))
        filled = seconds[there]
        for worker, row in zip(there, filled, strict=True):
            missing = np.isnan(row)
            if missing.any():
                own = np.concatenate([one[worker] for one in self._seconds])
                row[missing] = np.resize(own[~np.isnan(own)], missing.sum())
        return filled
