"""Turns the workers' speeds into their shares of the work. No I/O, clocks or TensorFlow."""

import collections
import heapq
import itertools
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence

# Relative sizes in lowest terms, one for each worker. Empty if all are equal. An absent worker's
# share may be zero.
Shares = tuple[int, ...]

# Speeds within this factor of the median count as equal, so that noise changes nothing.
_SIMILAR = 1.15
# Measured shares are small numbers that a user can copy. Rounding may cost this factor.
_MAX_SHARE, _ROUNDING_COST = 24, 1.04
# New shares rebuild the input, so they must save this fraction of a step, and this long.
_MIN_STEP_GAIN, _MIN_STEP_SECONDS = 0.08, 0.005
# Unequal turns change the rounding of metrics, so they must save this long in an evaluation.
_MIN_EVALUATION_SECONDS = 0.25


def in_lowest_terms(shares: Sequence[int]) -> Shares:
    divisor = math.gcd(*shares)
    return tuple(share // divisor for share in shares) if len(set(shares)) > 1 else ()


def in_whole_units(shares: Sequence[int], count: int) -> tuple[int, ...]:
    """Divides `count` rows or batches. Each worker's number is within one of its exact share.

    Example:

    >>> in_whole_units([3, 3, 0, 1], 25)
    (10, 11, 0, 4)
    """
    total = sum(shares)
    ends = [before * count // total for before in itertools.accumulate(shares, initial=0)]
    return tuple(stop - start for start, stop in itertools.pairwise(ends))


def seconds_with(shares: Shares, batch_seconds: Sequence[float]) -> float:
    """Returns the slowest worker's time for its share, given each one's time for a whole batch."""
    shares = shares or (1,) * len(batch_seconds)
    return max(n * seconds for n, seconds in zip(shares, batch_seconds, strict=True)) / sum(shares)


def by_speed(batch_seconds: Sequence[float], min_fraction: float = 0.0) -> Shares:
    """Returns the shares with which all workers need about equally long.

    Args:
        batch_seconds: How long each worker would need for a whole batch; 0 if unknown.
        min_fraction: The smallest fraction of a batch that a worker may get.

    Example:

    >>> by_speed([1.0, 1.05, 0.98, 2.9]), by_speed([1.0, 1.1])
    ((3, 3, 3, 1), ())
    """
    seconds = _smoothed(batch_seconds)
    speeds = [min(seconds) / each for each in seconds]
    candidates = [
        in_lowest_terms([max(smallest, round(largest * speed)) for speed in speeds])
        for largest in range(1, _MAX_SHARE + 1)
        for smallest in (1, 2, 3)
    ]
    allowed = [shares for shares in candidates if is_at_least(shares, min_fraction)]
    best = min(seconds_with(shares, seconds) for shares in allowed)
    return next(s for s in allowed if seconds_with(s, seconds) <= _ROUNDING_COST * best)


def is_at_least(shares: Shares, fraction: float) -> bool:
    return not shares or min(shares) >= fraction * sum(shares)


def rebalanced(
    current: Shares, epochs: Sequence[Sequence[float]], min_fraction: float = 0.0
) -> Shares:
    """Returns the shares for the next epoch.

    Args:
        current: The shares so far.
        epochs: For one or more recent epochs, the latest last, each worker's time for a whole
            batch. New shares must have been better in all, so that they do not chase a moving load.
        min_fraction: See `by_speed`.
    """

    def gains(shares: Shares, batch_seconds: Sequence[float]) -> bool:
        before = seconds_with(current, batch_seconds)
        saved = before - seconds_with(shares, batch_seconds)
        return saved >= max(_MIN_STEP_GAIN * before, _MIN_STEP_SECONDS)

    best = by_speed(epochs[-1], min_fraction)
    if all(gains(best, seconds) for seconds in epochs):
        return best
    return () if gains((), epochs[-1]) else current


def turns_by_shares(workers: Sequence[int], shares: Sequence[int]) -> tuple[int, ...]:
    """Returns a cycle that assigns whole batches to `workers` in proportion to their shares.

    A part of a cycle is balanced too.

    Example:

    >>> turns_by_shares([0, 2], [3, 1])
    (0, 0, 0, 2)
    """
    if max(shares, default=0) > _MAX_SHARE:
        shares = by_speed([1 / share for share in shares])
    if not in_lowest_terms(shares):
        return tuple(workers)
    return _assign(sum(shares), dict(zip(workers, shares, strict=True)))


def turns_by_speed(
    workers: Sequence[int], batch_seconds: Sequence[float], batches: int
) -> tuple[int, ...]:
    """Like `turns_by_shares`, but round-robin unless that clearly takes longer for `batches`.

    A time of 0 stands for a worker whose speed is unknown.
    """
    seconds = _smoothed(batch_seconds)
    shares = by_speed(seconds)
    saved = batches * (seconds_with((), seconds) - seconds_with(shares, seconds))
    return turns_by_shares(workers, shares if saved >= _MIN_EVALUATION_SECONDS else ())


def pieces_by_speed(count: int, piece_seconds: Mapping[int, float]) -> dict[int, int]:
    """Divides `count` pieces among workers, given each one's time per piece, or 0 if unknown."""
    speeds = [1 / seconds for seconds in _smoothed(list(piece_seconds.values()))]
    counts = collections.Counter(_assign(count, dict(zip(piece_seconds, speeds, strict=True))))
    return {worker: counts[worker] for worker in piece_seconds}


def _assign(count: int, speeds: Mapping[int, float]) -> tuple[int, ...]:
    """Assigns each of `count` equal tasks to the worker that would finish it first."""

    def ends(worker: int) -> Iterator[tuple[float, float, int]]:
        return ((task / speeds[worker], -speeds[worker], worker) for task in itertools.count(1))

    earliest = itertools.islice(heapq.merge(*map(ends, speeds)), count)
    return tuple(worker for _, _, worker in earliest)


def _smoothed(seconds: Sequence[float]) -> list[float]:
    """Replaces unknown times, and those that are close to the median, with the median."""
    usual = statistics.median_low([each for each in seconds if each] or [1.0])
    return [s if s and not 1 / _SIMILAR < s / usual < _SIMILAR else usual for s in seconds]
