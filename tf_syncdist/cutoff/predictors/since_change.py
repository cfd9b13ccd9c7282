"""Predicts step times from the rounds since the cluster's behavior last changed."""

import collections

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.predictors.last_rounds import LastRounds

# A change takes this many consecutive rounds, which chance explains less than once in 4,000.
_ROUNDS = 6
# In each, the slowest worker must be this factor outside the quartiles of the earlier rounds.
_FACTOR = 1.25


class RoundsSinceChange(LastRounds):
    """Like `LastRounds`, but forgets the rounds before a straggler appeared or recovered.

    A small job needs a long window to see rare delays. Without forgetting, it would wait for a new
    straggler, or drop the gradients of a recovered one, for much of that window.

    The rounds must contain the estimates of `RoundTimes.with_late_workers`. Otherwise a cutoff
    would hide the straggler, which looks like a recovery.
    """

    def __init__(self, window: int) -> None:
        super().__init__(window)
        self._recent: collections.deque[RoundTimes] = collections.deque(maxlen=_ROUNDS)
        # Imputed times are left out, because they would repeat the earlier behavior.
        self._slowest: collections.deque[float] = collections.deque(maxlen=window)

    def observe(self, times: RoundTimes) -> None:
        self._recent.append(times)
        self._add(times)
        if self._has_changed():
            self.clear()
            self._slowest.clear()
            for recent in self._recent:
                self._add(recent)

    def _add(self, times: RoundTimes) -> None:
        super().observe(times)
        self._slowest.append(float(np.fmax.reduce(times.seconds, initial=times.closed_seconds)))

    def _has_changed(self) -> bool:
        slowest = list(self._slowest)
        earlier, recent = sorted(slowest[:-_ROUNDS]), slowest[-_ROUNDS:]
        if len(earlier) < _ROUNDS:
            return False
        low, high = earlier[len(earlier) // 4], earlier[3 * len(earlier) // 4]
        return min(recent) > _FACTOR * high or _FACTOR * max(recent) < low
