"""Predicts a worker's step time for other shares, and finds the shares that are worth a change."""

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tf_syncdist.balancing.proportions import (
    MAX_SHARE,
    Shares,
    by_speed,
    fractions,
    holders,
    in_lowest_terms,
)

# New shares must save this fraction of a step, and this long.
_MIN_GAIN, _MIN_SECONDS = 0.08, 0.005
# Two measurements reveal a fixed cost only if their fractions of the batch differ by this factor.
_DISTINCT_FRACTIONS = 1.25
# If the same work takes longer or shorter by this factor, the worker's load has changed.
_OTHER_LOAD = 1.25
# At least this part of a step is assumed to depend on the number of examples.
_MIN_VARIABLE = 0.05
# Shares that a memory limit has cut add up to about this number.
_RESOLUTION = 1000


class Pace(NamedTuple):
    """A worker's step time, as a fixed cost plus a cost for each example.

    Attributes:
        fraction: The fraction of a batch for which the time was measured.
        seconds: That time; 0 if it is unknown.
        overhead: The fixed cost, as the fraction of a batch that takes equally long.
    """

    fraction: float = 1.0
    seconds: float = 0.0
    overhead: float = 0.0

    def seconds_for(self, fraction: float) -> float:
        return self.seconds * (self.overhead + fraction) / (self.overhead + self.fraction)

    def updated(self, fraction: float, seconds: float) -> Pace:
        """Returns the pace after another measurement.

        Example:

        >>> Pace(0.5, 3.0).updated(0.25, 2.0)
        Pace(fraction=0.25, seconds=2.0, overhead=0.25)
        """
        if not self.seconds:
            return Pace(fraction, seconds)
        if _ratio(fraction, self.fraction) < _DISTINCT_FRACTIONS:
            is_alike = _ratio(seconds, self.seconds_for(fraction)) < _OTHER_LOAD
            return Pace(fraction, seconds, self.overhead if is_alike else 0.0)
        slope = (seconds - self.seconds) / (fraction - self.fraction)
        if slope < 0 and _ratio(seconds, self.seconds) >= _OTHER_LOAD:
            return Pace(fraction, seconds)
        least = _MIN_VARIABLE * seconds / max(fraction, self.fraction)
        return Pace(fraction, seconds, max(seconds / max(slope, least) - fraction, 0.0))


@dataclasses.dataclass(frozen=True)
class ShareLimits:
    """What the workers can compute, and what a change costs.

    Attributes:
        min_fraction: The smallest fraction of a batch that a worker with a share may get.
        max_fractions: By worker, the largest fraction that fits into its memory, as far as known.
        compiled: The shares that the job has used, oldest first. They need no compilation.
    """

    min_fraction: float = 0.0
    max_fractions: Sequence[float] = ()
    compiled: Sequence[Shares] = ()

    def fit_in_memory(self, shares: Shares) -> bool:
        own = fractions(shares, len(self.max_fractions))
        return all(a <= b + 1e-9 for a, b in zip(own, self.max_fractions, strict=False))

    def allow(self, shares: Shares) -> bool:
        is_large_enough = all(n >= self.min_fraction * sum(shares) for n in shares if n)
        return is_large_enough and self.fit_in_memory(shares)


def step_seconds(shares: Shares, paces: Sequence[Pace]) -> float:
    """Returns the time of the slowest worker that has a share."""
    own = fractions(shares, len(paces))
    return max(pace.seconds_for(each) for pace, each in zip(paces, own, strict=True) if each)


def saved_seconds(before: Shares, after: Shares, periods: Iterable[Sequence[Pace]]) -> float:
    """Returns the time that a change saves per step; 0 unless it clearly gains in all periods."""
    times = [(step_seconds(before, paces), step_seconds(after, paces)) for paces in periods]
    is_clear = all(old - new >= max(_MIN_GAIN * old, _MIN_SECONDS) for old, new in times)
    return min(old - new for old, new in times) if is_clear else 0.0


def best_shares(present: Sequence[int], paces: Sequence[Pace], limits: ShareLimits) -> Shares:
    """Returns the shares for some workers; compiled ones, unless new ones are clearly faster."""
    count, known = len(paces), sorted(paces[w].seconds_for(1.0) for w in present)
    usual = next(filter(None, known[(len(known) - 1) // 2 :]), 1.0)
    paces = [pace if pace.seconds else Pace(1.0, usual) for pace in paces]
    best = _in_memory(_balanced(present, paces, limits.min_fraction), count, limits)
    compiled = [s for s in limits.compiled if holders(s, count) == (*present,) and limits.allow(s)]
    reusable = min(reversed(compiled), key=lambda shares: step_seconds(shares, paces), default=best)
    return best if saved_seconds(reusable, best, [paces]) else reusable


def _balanced(present: Sequence[int], paces: Sequence[Pace], min_fraction: float) -> Shares:
    """Returns the shares with which the present workers need about equally long."""
    own = [paces[worker] for worker in present]
    low, high = 0.0, max(pace.seconds_for(1.0) for pace in own)
    for _ in range(30):
        middle = (low + high) / 2
        is_enough = sum(_fraction_in(middle, pace) for pace in own) >= 1
        low, high = (low, middle) if is_enough else (middle, high)
    ideal = [_fraction_in(high, pace) for pace in own]
    least = max(ideal) / MAX_SHARE
    shares = by_speed([1 / max(each, least) for each in ideal], min_fraction)
    of_present = dict(zip(present, shares or [1] * len(own), strict=True))
    return in_lowest_terms([of_present.get(worker, 0) for worker in range(len(paces))])


def _fraction_in(seconds: float, pace: Pace) -> float:
    return max(seconds / pace.seconds * (pace.overhead + pace.fraction) - pace.overhead, 0.0)


def _in_memory(shares: Shares, count: int, limits: ShareLimits) -> Shares:
    """Moves what exceeds a worker's memory to the others.

    If all workers are full, the shares follow their limits, and each needs several passes.
    """
    if limits.fit_in_memory(shares):
        return shares
    wanted, most = fractions(shares, count), limits.max_fractions
    full: dict[int, float] = {}
    while free := {w: wanted[w] for w in holders(shares, count) if w not in full}:
        scale = (1 - sum(full.values())) / sum(free.values())
        if not (excess := {w: most[w] for w, each in free.items() if each * scale > most[w]}):
            # Rounding must not take a full worker beyond its limit.
            units = {w: math.ceil(_RESOLUTION * each * scale) for w, each in free.items()}
            units |= {w: max(math.floor(_RESOLUTION * each), 1) for w, each in full.items()}
            break
        full |= excess
    else:
        units = {w: max(round(_RESOLUTION * each), 1) for w, each in full.items()}
    return in_lowest_terms([units.get(worker, 0) for worker in range(count)])


def _ratio(first: float, second: float) -> float:
    return max(first / second, second / first)
