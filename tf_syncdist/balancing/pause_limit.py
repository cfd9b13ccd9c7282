"""Decides when a job with automatic shares repeats a round without a late worker. No I/O or clocks.

This is what `LearnedCutoff` means in such a job. A *gap* is the time between two consecutive
arrivals at a slice, so it stays small if all workers slow down together. A slice closes as
incomplete once its gap exceeds the limit that would have lost the least time in recent rounds.
"""

import collections
import dataclasses
import math
import statistics
from collections.abc import Collection, Hashable, Iterable

import numpy as np

from tf_syncdist.balancing.proportions import Shares, fractions, restricted, stand_ins

_KEPT_GAPS, _KEPT_ROUNDS, _MIN_ROUNDS = 1000, 9, 3
# The limit is chosen again after this many rounds, and after each long gap.
_INTERVAL = 8
# A gap that was seen may recur this much longer.
_MARGIN = 1.25
# The gaps that have not been seen yet, in units of the cost of repeating. With them, a job that has
# had no pause waits as long as repeating would take, which loses at most twice the optimum.
_PRIOR = np.array([0.125, 0.25, 0.5, 1.0, 10.0])
# The steps from a worker's response until it has its share again.
_REJOIN_STEPS = 3


def cost_of_repeating(round_seconds: float, part: float, steps_ahead: int = 0) -> float:
    """Returns the time of the discarded attempts, and of the late worker's idle steps."""
    return round_seconds * (1 + steps_ahead + part * _REJOIN_STEPS)


def lost_seconds(gaps: np.ndarray, limits: np.ndarray, cost: float, part: float) -> np.ndarray:
    """Returns the time that some rounds lose with each limit.

    Args:
        gaps: The longest gap of each round, in ascending order.
        limits: The candidates.
        cost: The time that a repetition adds.
        part: The late worker's fraction of the job's speed, which the rest of its pause lacks.
    """
    waited = np.searchsorted(gaps, limits, side="right")
    sums = np.concatenate([[0.0], np.cumsum(gaps)])
    repeated = len(gaps) - waited
    return sums[waited] + repeated * ((1 - part) * limits + cost) + part * (sums[-1] - sums[waited])


def best_limit(gaps: Collection[float], cost: float, part: float) -> float:
    """Returns the limit that minimizes the expected step time; see `lost_seconds`.

    Example:

    >>> healthy, pausing = [0.01] * 100, [0.01] * 90 + [5.0] * 10
    >>> best_limit(healthy, 1.0, 0.25), best_limit(pausing, 1.0, 0.25)
    (1.25, 0.0125)
    """
    samples = np.sort(np.concatenate([np.fromiter(gaps, float, len(gaps)), cost * _PRIOR]))
    return _MARGIN * float(samples[np.argmin(lost_seconds(samples, samples, cost, part))])


@dataclasses.dataclass(slots=True)
class _Arrivals:
    """When the first and the latest worker with a share has arrived at a slice."""

    first: float
    latest: float


class PauseLimit:
    """Learns the gaps of one shard's rounds.

    Args:
        num_workers: The size of the job.
        min_fraction: The part of the batch that must have arrived before the others count as late.
        steps_ahead: For how many further steps a late worker keeps its share.

    Attributes:
        seconds: The current limit.
        compile_seconds: For each worker, what a part of a new size costs.
        keeps_gradients: Whether a repetition computes only the missing parts.
    """

    def __init__(self, num_workers: int, min_fraction: float, steps_ahead: int = 0) -> None:
        self.seconds, self.compile_seconds = math.inf, [0.0] * num_workers
        self.keeps_gradients = False
        self._count, self._min_fraction, self._steps_ahead = num_workers, min_fraction, steps_ahead
        self._gaps = collections.deque[float](maxlen=_KEPT_GAPS)
        self._durations = collections.deque[float](maxlen=_KEPT_ROUNDS)
        # How long after the first one each worker has arrived, in its last two rounds.
        self._delays = [collections.deque([0.0, 0.0], maxlen=2) for _ in range(num_workers)]
        # The slices at which late workers have been cut off, until these respond.
        self._cut_off: dict[int, _Arrivals] = {}
        self._used: set[Shares] = set()
        # The time that waiting has lost only because a repetition would have needed a compilation.
        self._regret = 0.0
        self._ended_at = self._now = -math.inf
        self._rounds = self._chosen_at = 0
        self._slices: dict[Hashable, _Arrivals] = {}
        self._round_delays: dict[int, float] = {}
        self._round_gap, self._is_typical = 0.0, True

    def arrive(self, key: Hashable, worker: int, shares: Shares, now: float) -> None:
        """Records a contribution to an open slice."""
        self._now = now
        if shares and not shares[worker]:
            return
        if shares not in self._used:
            self._used.add(shares)
            self._regret = 0.0
        times = self._slices.setdefault(key, _Arrivals(now, now))
        # No limit cuts off a worker that is as slow as usual, so its gap must not raise the limit.
        if now - times.first > self._usual_delay(worker):
            self._round_gap = max(self._round_gap, now - times.latest)
        times.latest = now
        self._round_delays[worker] = max(self._round_delays.get(worker, 0.0), now - times.first)

    def deadline(
        self, key: Hashable, shares: Shares, arrived: Collection[int], missing: Collection[int]
    ) -> float:
        """Returns when to stop waiting for the `missing` workers, all of which have a share."""
        parts, times = fractions(shares, self._count), self._slices.get(key)
        if times is None or sum(parts[worker] for worker in arrived) < self._min_fraction - 1e-9:
            return math.inf
        if not (awaited := {*missing}.difference(self._cut_off)):
            return -math.inf
        usual = times.first + max(map(self._usual_delay, awaited))
        compiles = self._compile_cost(shares, arrived)
        return max(usual, times.latest + self.seconds + max(compiles - self._regret, 0.0))

    def cut_off(self, key: Hashable, workers: Iterable[int]) -> None:
        """Records that a slice has closed without some workers."""
        self._is_typical = False
        for worker in workers:
            self._cut_off.setdefault(worker, self._slices[key])

    def respond(self, worker: int, now: float | None = None) -> None:
        """Records any message about a step, which ends the pause of a late worker."""
        if (times := self._cut_off.pop(worker, None)) is not None:
            now = self._now if now is None else now
            self._delays[worker].append(now - times.first)
            self._add_gap(now - times.latest)

    def end_round(self, has_compiled: bool) -> None:
        duration, self._ended_at = self._now - self._ended_at, self._now
        if not has_compiled:
            for worker, delay in self._round_delays.items():
                if worker not in self._cut_off:
                    self._delays[worker].append(delay)
            if self._is_typical and math.isfinite(duration):
                self._rounds += 1
                self._durations.append(duration)
                self._regret += max(self._round_gap - self.seconds, 0.0)
                self._add_gap(self._round_gap)
        self._slices, self._round_delays, self._round_gap, self._is_typical = {}, {}, 0.0, True

    def _usual_delay(self, worker: int) -> float:
        """A worker that is late twice in a row is slow, and must be measured to get less."""
        return _MARGIN * min(self._delays[worker])

    def _add_gap(self, seconds: float) -> None:
        self._gaps.append(seconds)
        is_due = math.isinf(self.seconds) or self._rounds >= self._chosen_at + _INTERVAL
        if len(self._durations) >= _MIN_ROUNDS and (is_due or seconds > self.seconds):
            part, self._chosen_at = 1 / self._count, self._rounds
            cost = cost_of_repeating(statistics.median(self._durations), part, self._steps_ahead)
            self.seconds = best_limit(self._gaps, cost, part)

    def _compile_cost(self, shares: Shares, arrived: Collection[int]) -> float:
        """Returns the longest compilation that a repetition by some workers would need."""
        if not any(self.compile_seconds):
            return 0.0
        owners = stand_ins(shares, arrived, self._count, sum(shares) or self._count)
        if self.keeps_gradients and owners is not None:
            parts = {w: fractions(shares, self._count)[owner] for w, owner in owners.items()}
        else:
            divided = fractions(restricted(shares, arrived, self._count), self._count)
            parts = {worker: part for worker, part in enumerate(divided) if part}
        known = [fractions(used, self._count) for used in self._used]
        new = (worker for worker, part in parts.items() if all(k[worker] != part for k in known))
        return max((self.compile_seconds[worker] for worker in new), default=0.0)
