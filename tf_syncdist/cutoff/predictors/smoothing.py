"""Prediction by exponential smoothing that follows jumps at once."""

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.predictors.predictor import (
    LastDeviations,
    log_score,
    log_tail,
    logs_of,
    num_draws,
    seconds,
)

# A worker that was observed for k rounds since its last jump moves by 1/k of the way, no less
# than this.
_LEAST_RATE = 0.1

# A jump is a change by more than 28 % up or 22 % down.
_JUMP = 0.25

# A worker has jumped if it is late in a row of rounds that chance explains less than once in 200.
# With 6 in 200, so many are wronged that 158 workers lose 1.5 % of the speed.
_UNLIKELY = float(np.log(0.005))

_VARIANCE_RATE = 0.05
_FIRST_DEVIATION, _LEAST_DEVIATION = 0.05, 1e-3


class Smoother:
    """Takes every worker to go on as it was of late; needs no training and adapts to any change.

    Each worker has a level of its log-seconds, a mean that begins anew whenever the worker jumps.
    A late worker keeps its level if that is later than the round's end; otherwise it is taken to
    have been late by a little or, if chance hardly explains that, to have jumped as far as others
    have. What it draws are levels plus the joint deviations that all workers had in one of the last
    200 rounds: if a whole machine slows down from time to time, draws do so.
    """

    def __init__(self, num_workers: int, seed: int = 0) -> None:
        self._random = np.random.default_rng(seed)
        self._level = np.zeros(num_workers)
        self._age = np.zeros(num_workers)
        self._variance = _FIRST_DEVIATION**2
        # The logarithm of the chance to be late in the rounds since a worker was last in or jumped.
        self._chance = np.zeros(num_workers)
        # How far workers that were in have jumped of late.
        self._jump = 0.0
        self._last = LastDeviations(num_workers)
        self._noise = self._random.standard_normal(
            (num_draws(num_workers), num_workers), np.float32
        )
        # The last round's log-seconds; of late and absent workers what they are taken to be.
        self.imputed = np.zeros(num_workers)

    def observe(self, times: RoundTimes) -> None:
        logs = logs_of(times)
        values = logs.values.copy()
        known = self._age > 0
        level = np.where(known, self._level, values)
        noise = self._random.standard_normal(len(values)) * np.sqrt(self._variance)
        unseen = ~logs.seen
        values[unseen] = level[unseen] + noise[unseen]
        late = logs.late
        self._chance[late] += log_tail((logs.closed - level[late]) / np.sqrt(self._variance))
        after_jump = level[late] + self._jump * (self._chance[late] < _UNLIKELY)
        later = np.maximum(logs.closed + np.abs(noise[late]), after_jump)
        # The level, not a draw around it: being late again says nothing new.
        values[late] = np.where(level[late] > logs.closed, level[late], later)
        moved = values - level
        if known.any():
            self._last.add(moved)
        jumped = np.abs(moved) > _JUMP
        self._chance[logs.seen | jumped] = 0
        if len(jumps := np.abs(moved[logs.seen & jumped])):
            self._jump += (_LEAST_RATE if self._jump else 1) * (jumps.mean() - self._jump)
        steady = logs.seen & known & ~jumped
        if steady.any():
            change = np.mean(moved[steady] ** 2) - self._variance
            self._variance += _VARIANCE_RATE * change
            self._variance = max(self._variance, _LEAST_DEVIATION**2)
        # Of an absent worker nothing new is known, and little of a late one.
        told = times.present | logs.seen
        self._age = np.where(told & jumped, 1, self._age + logs.seen)
        rate = np.maximum(_LEAST_RATE, 1 / np.maximum(self._age, 1))
        self._level = np.where(told, np.where(jumped, values, level + rate * moved), level)
        self.imputed = values

    def samples(self, workers: np.ndarray) -> np.ndarray:
        drawn = self._last.draws()
        if drawn is None:
            drawn = self._noise * np.float32(np.sqrt(self._variance))
        drawn += self._level.astype(np.float32)
        return seconds(drawn, workers)

    def log_score(self, times: RoundTimes) -> float:
        return log_score(times, self._level[None], np.sqrt(self._variance))
