"""What predicts the next round's run-times, and how well it has predicted the last one."""

import functools
from collections.abc import Iterable, Mapping
from typing import Any, Protocol

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes

# Logarithms of times have no end at 0 seconds.
_LEAST_SECONDS = 1e-6

# Every predictor allows for so much that it knows nothing of: one time in fifty may be anything
# within a factor of e^5 up or down. It bounds the score of a single worker from below, too.
OUTLIERS = 0.02
_OUTLIER_DENSITY = 0.1

_ROOT = np.float32(np.sqrt(2 * np.pi))


class Predictor(Protocol):
    """A causal model of all workers' run-times. Pure: the same rounds give the same samples."""

    def observe(self, times: RoundTimes) -> None:
        """Takes note of a round that is over; rounds come in order."""

    def samples(self, workers: np.ndarray) -> np.ndarray:
        """Returns draws of the next round's times, jointly for some workers, once one was observed.

        They are seconds, [draws, workers], and may be overwritten; `workers` is a mask.
        """

    def log_score(self, times: RoundTimes) -> float:
        """Returns how likely a round is, before it is observed.

        The mean over the workers that were present of the logarithm of the density of their
        log-seconds or, for late ones, of the probability to be later than the round's end. Higher
        is better; comparable between predictors.
        """


class Logs:
    """A round in logarithms of seconds.

    Attributes:
        seen: bool, [num_workers]. Who was in before the end.
        late: int, [late]. The numbers of those who were present and were not.
        values: float64, [num_workers]. Of those who were in; elsewhere `closed`.
        closed: The logarithm of the round's length.
    """

    def __init__(self, times: RoundTimes) -> None:
        self.seen = ~np.isnan(times.seconds)
        self.late = np.flatnonzero(times.present & ~self.seen)
        filled = np.where(self.seen, times.seconds, times.closed_seconds)
        self.values = np.log(np.maximum(filled, _LEAST_SECONDS))
        self.closed = float(np.log(max(times.closed_seconds, _LEAST_SECONDS)))
        self.present = int(self.seen.sum()) + len(self.late)


class _Observed(RoundTimes):
    """A round that several predictors look at. Each would take its logarithms twice."""

    @functools.cached_property
    def logs(self) -> Logs:
        return Logs(self)


def logs_of(times: RoundTimes) -> Logs:
    """Returns a round in logarithms, which nobody may change."""
    return times.logs if isinstance(times, _Observed) else Logs(times)


# Abramowitz, Stegun: Handbook of Mathematical Functions, 7.1.26; its error is below 1.5e-7.
_P = 0.3275911
_COEFFICIENTS = (0.254829592, -0.284496736, 1.421413741, -1.453152027, 1.061405429)


def log_tail(z: np.ndarray) -> np.ndarray:
    """Returns log P(Z > z) of a standard normal Z, far out, too."""
    upper = np.log(_series(z)) - 0.5 * z * z
    return np.where(z > 0, upper, np.log1p(-np.exp(upper)))


def _series(z: np.ndarray) -> np.ndarray:
    """Returns P(Z > |z|) / exp(-z^2 / 2)."""
    t = 1 / (1 + _P * 0.5**0.5 * np.abs(z))
    series = 0.5 * _COEFFICIENTS[-1] * t
    for coefficient in _COEFFICIENTS[-2::-1]:
        series += 0.5 * coefficient
        series *= t
    return series


def log_score(times: RoundTimes, means: Any, deviations: Any, weights: Any = 1.0) -> float:
    """Returns the score of a round where each worker's log-seconds follow one of some normal laws.

    All are arrays of [laws, num_workers], or can be made such; a worker's weights add up to 1.
    """
    logs = logs_of(times)
    z = (logs.values.astype(means.dtype) - means) / deviations
    # Far out, all is outliers; smaller numbers would be denormal, and slow.
    bell = np.exp(-0.5 * np.minimum(z * z, 100))
    likely = bell / (_ROOT * deviations)
    z = z[:, logs.late]
    upper = _series(z) * bell[:, logs.late]
    likely[:, logs.late] = np.where(z > 0, upper, 1 - upper)
    likely = (weights * likely).sum(axis=0)
    return mean_score(logs, likely[logs.seen], likely[logs.late])


def mean_score(logs: Logs, densities: np.ndarray, tails: np.ndarray) -> float:
    """Returns the score of a round from the likelihoods of those who were in and of late ones."""
    densities = (1 - OUTLIERS) * densities + OUTLIERS * _OUTLIER_DENSITY
    tails = (1 - OUTLIERS) * tails + OUTLIERS / 2
    return float((np.log(densities).sum() + np.log(tails).sum()) / max(1, logs.present))


def num_draws(num_workers: int) -> int:
    """Returns how many draws tell the expected order: the more workers, the fewer are enough."""
    return min(100, max(32, 100_000 // num_workers))


# What is kept of the last rounds, and from how many on it says more than a normal law does.
_MEMORY = 200
_ENOUGH = 20


class LastDeviations:
    """By how much all workers were off what was expected, jointly, in the last 200 rounds.

    If a whole machine slows down from time to time, draws do so.
    """

    def __init__(self, num_workers: int) -> None:
        self._rows = np.zeros((_MEMORY, num_workers), np.float32)
        self._draws = num_draws(num_workers)
        self._count = 0

    def add(self, row: np.ndarray) -> None:
        self._rows[self._count % _MEMORY] = row
        self._count += 1

    def draws(self) -> np.ndarray | None:
        """Returns float32, [draws, num_workers]; `None` as long as too few are known."""
        kept = min(self._count, _MEMORY)
        if kept < _ENOUGH:
            return None
        return self._rows[np.arange(self._draws) * max(kept, self._draws) // self._draws % kept]


def seconds(log_seconds: np.ndarray, workers: np.ndarray) -> np.ndarray:
    """Returns draws, [draws, num_workers], as seconds of some of the workers."""
    if not workers.all():
        log_seconds = log_seconds[:, workers]
    return np.exp(log_seconds, out=log_seconds)


def expected_order(samples: np.ndarray) -> np.ndarray:
    """Returns E[time of the c-th arrival] for each c; may overwrite the samples."""
    samples.sort(axis=1)
    return samples.mean(axis=0, dtype=np.float64)


# A score counts a twentieth less with each round: a change of the cluster costs a few rounds.
_FORGETTING = 0.95

# No round says more than this against a predictor. When a machine slows down, the one that knows
# best who was fast is the most surprised, and right again in the next round.
_MOST_BEHIND = 0.3


class Experts:
    """Follows the predictor with the best recent log-score, whatever the cluster becomes."""

    def __init__(self, predictors: Mapping[str, Predictor]) -> None:
        self._predictors = dict(predictors)
        self._recent = dict.fromkeys(predictors, 0.0)
        self._observed = False

    @property
    def followed(self) -> str:
        """The name of the predictor that is followed."""
        return max(self._recent, key=self._recent.__getitem__)

    def add(self, predictors: Mapping[str, Predictor], past: Iterable[RoundTimes] = ()) -> None:
        """Takes others in that have seen the last rounds; one of the same name goes."""
        for times in past:
            for predictor in predictors.values():
                predictor.observe(times)
        self._predictors |= predictors
        # They are followed once they have been better than the best of the others.
        self._recent |= dict.fromkeys(predictors, max(self._recent.values()))

    def observe(self, times: RoundTimes) -> None:
        times = _Observed(*times)
        if self._observed:
            scores = {name: p.log_score(times) for name, p in self._predictors.items()}
            least = max(scores.values()) - _MOST_BEHIND
            for name, score in scores.items():
                self._recent[name] = _FORGETTING * self._recent[name] + max(score, least)
        for predictor in self._predictors.values():
            predictor.observe(times)
        self._observed = True

    def samples(self, workers: np.ndarray) -> np.ndarray:
        return self._predictors[self.followed].samples(workers)

    def log_score(self, times: RoundTimes) -> float:
        return self._predictors[self.followed].log_score(times)
