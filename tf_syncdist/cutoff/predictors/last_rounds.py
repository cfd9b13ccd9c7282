"""Predicts step times from recent rounds, treating all workers as interchangeable."""

import collections

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.predictors.predictor import logs_of, mean_score

# Maximum number of equal-probability histogram bins used to score the next round.
_MOST_PARTS = 16
_LEAST_WIDTH = 1e-3

# Maximum number of quantiles kept per round for scoring.
_ENOUGH = 200


class LastRounds:
    """Predicts that the next round's sorted step times resemble those of a recent round.

    A late worker's time is censored: it is only known to exceed the round's duration. It is imputed
    from the longer times in the window, so that dropped stragglers still affect the prediction.
    """

    def __init__(self, window: int = 10) -> None:
        self._rows: collections.deque[np.ndarray] = collections.deque(maxlen=window)
        # Log step times of each round, reduced to at most `_ENOUGH` quantiles.
        self._logs: collections.deque[np.ndarray] = collections.deque(maxlen=window)

    def __len__(self) -> int:
        return len(self._rows)

    def clear(self) -> None:
        self._rows.clear()
        self._logs.clear()

    def observe(self, times: RoundTimes) -> None:
        known = np.sort(times.seconds[times.present & ~np.isnan(times.seconds)])
        late = int(times.present.sum()) - len(known)
        if len(known) + late:
            tail = self._longer_than(times.closed_seconds, late)
            row = np.sort(np.concatenate((known, tail)))
            self._rows.append(row)
            self._logs.append(np.log(np.maximum(_resized(row, min(len(row), _ENOUGH)), 1e-6)))

    def samples(self, workers: np.ndarray) -> np.ndarray:
        size = int(workers.sum())
        return np.array([_resized(row, size) for row in self._rows])

    def log_score(self, times: RoundTimes) -> float:
        logs = logs_of(times)
        pool = np.sort(np.concatenate(self._logs))
        parts = int(min(_MOST_PARTS, max(2, len(pool) ** 0.5)))
        ends = pool[np.linspace(0, len(pool) - 1, parts + 1).astype(int)]
        widths = np.maximum(np.diff(ends), _LEAST_WIDTH)
        # Widen the outer bins, because new times can fall outside the observed range.
        widths[[0, -1]] *= 2
        ends = ends[0] - widths[0] / 2 + np.concatenate(([0.0], widths.cumsum()))
        values = logs.values[logs.seen]
        part = np.clip(np.searchsorted(ends, values) - 1, 0, parts - 1)
        inside = (values >= ends[0]) & (values <= ends[-1])
        below = np.interp(logs.closed, ends, np.linspace(0, 1, parts + 1))
        return mean_score(logs, inside / (parts * widths[part]), np.full(len(logs.late), 1 - below))

    def _longer_than(self, seconds: float, count: int) -> np.ndarray:
        """Returns `count` quantiles of the step times in the window that exceed `seconds`.

        They estimate the times of late workers, assuming one distribution for all workers.
        Quantiles, unlike random samples, keep the plan deterministic.
        """
        if not count:
            return np.empty(0)
        longer = [row[row.searchsorted(seconds, side="right") :] for row in self._rows]
        tail = np.concatenate(longer) if longer else np.empty(0)
        if not len(tail):
            return np.full(count, seconds)
        # Equivalent to `np.quantile`, but several times faster.
        at = (np.arange(count) + 0.5) / count * (len(tail) - 1)
        return np.interp(at, np.arange(len(tail)), np.sort(tail))


def _resized(row: np.ndarray, size: int) -> np.ndarray:
    if len(row) == size:
        return row
    at = (np.arange(size) + 0.5) / size
    return np.interp(at, (np.arange(len(row)) + 0.5) / len(row), row)
