"""Chooses how many workers a round waits for, given their expected arrival times."""

import collections
import statistics

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes

_KEPT_GAPS = 15


def best_count(expected_seconds: np.ndarray, least: int) -> int:
    """Returns the c that maximizes c / E[time of the c-th arrival]: `least`, all, or between."""
    first = min(least, len(expected_seconds)) - 1
    counts = np.arange(first + 1, len(expected_seconds) + 1)
    return int(counts[np.argmax(counts / np.maximum(expected_seconds[first:], 1e-12))])


class CountChoice:
    """Drops gradients only if that clearly raises the throughput.

    Args:
        min_gain: The required gain over waiting for all workers. `None` selects the rule of Teng
            and Wood, which is `best_count`.
    """

    def __init__(self, min_gain: float | None) -> None:
        self._min_gain = min_gain
        self._gaps: collections.deque[float] = collections.deque(maxlen=_KEPT_GAPS)

    @property
    def gap_seconds(self) -> float:
        """The typical time between two rounds."""
        return statistics.median_low(self._gaps or [0.0])

    def observe(self, times: RoundTimes) -> RoundTimes:
        """Records a round, and returns it as the predictors are to see it."""
        self._gaps.append(times.gap_seconds)
        return times if self._min_gain is None else times.with_late_workers()

    def choose(
        self, expected_seconds: np.ndarray, least: int, measured: np.ndarray | None = None
    ) -> int:
        """Returns the count. If `measured` arrival times are given, they must show the gain."""
        if self._min_gain is None:
            return best_count(expected_seconds, least)
        gap = self.gap_seconds
        count, workers = best_count(expected_seconds + gap, least), len(expected_seconds)
        seconds = gap + (expected_seconds if measured is None else measured)
        is_clear = count * seconds[-1] > (1 + self._min_gain) * workers * seconds[count - 1]
        return count if is_clear else workers
