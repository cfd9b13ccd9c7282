"""Turns the workers' speeds into shares, and shares into parts of a batch."""

import itertools
import math
import statistics
from collections.abc import Collection, Sequence

# Relative sizes in lowest terms, one for each worker. Empty if all are equal. An absent worker's
# share may be zero.
Shares = tuple[int, ...]

# Speeds within this factor of the median count as equal, so that noise changes nothing.
_SIMILAR = 1.15
# Measured shares are small numbers that a user can copy. Rounding may cost this factor.
MAX_SHARE, _ROUNDING_COST = 24, 1.04


def holders(shares: Shares, num_workers: int) -> tuple[int, ...]:
    """Returns the workers whose share is not zero."""
    return tuple(worker for worker in range(num_workers) if not shares or shares[worker])


def fractions(shares: Shares, num_workers: int) -> list[float]:
    """Returns each worker's fraction of a batch."""
    total = sum(shares) or num_workers
    return [share / total for share in shares or (1,) * num_workers]


def in_lowest_terms(shares: Sequence[int]) -> Shares:
    divisor = math.gcd(*shares)
    return tuple(share // divisor for share in shares) if len(set(shares)) > 1 else ()


def restricted(shares: Shares, workers: Collection[int], num_workers: int) -> Shares:
    """Divides the batch among some workers by their shares, or equally if they have none.

    Example:

    >>> restricted((), [0, 2], 3), restricted((4, 2, 1), [0, 1], 3), restricted((0, 0, 1), [0], 3)
    ((1, 0, 1), (2, 1, 0), (1, 0, 0))
    """
    chosen = [int(worker in workers) for worker in range(num_workers)]
    kept = [share * is_chosen for share, is_chosen in zip(shares, chosen, strict=False)]
    return in_lowest_terms(kept if any(kept) else chosen)


def survivors_of(groups: Sequence[Collection[int]]) -> frozenset[int]:
    """Returns the workers that repeat a round, given the contributors to its incomplete slices.

    All workers receive the same results, so all reach the same decision without another message.

    Example:

    >>> sorted(survivors_of([(0, 1, 2), (2, 0)])), sorted(survivors_of([(2,), (1,)]))
    ([0, 2], [1, 2])
    """
    sets = [frozenset(group) for group in groups]
    return frozenset.intersection(*sets) or frozenset.union(*sets)


def stand_ins(
    shares: Shares, survivors: Collection[int], num_workers: int, batch_size: int
) -> dict[int, int] | None:
    """Chooses a survivor for each missing part of a batch, and maps it to that part's owner.

    The first choice has a part of the same size, which it has compiled. The second has the largest
    share, and so is the fastest. The result is `None` if there are too few survivors.

    Example:

    >>> stand_ins((), [0, 2], 3, 64), stand_ins((1, 4, 2), [0, 1], 3, 70), stand_ins((), [0], 3, 9)
    ({0: 1}, {1: 2}, None)
    """
    sizes = in_whole_units(shares or (1,) * num_workers, batch_size)
    free = [worker for worker in holders(shares, num_workers) if worker in survivors]
    missing = [worker for worker in holders(shares, num_workers) if worker not in survivors]
    if len(missing) > len(free):
        return None
    chosen = {}
    for owner in sorted(missing, key=sizes.__getitem__, reverse=True):
        alike = [worker for worker in free if sizes[worker] == sizes[owner]]
        stand_in = max(alike or free, key=sizes.__getitem__)
        free.remove(stand_in)
        chosen[stand_in] = owner
    return chosen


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
    seconds = smoothed(batch_seconds)
    speeds = [min(seconds) / each for each in seconds]
    candidates = [
        in_lowest_terms([max(smallest, round(largest * speed)) for speed in speeds])
        for largest in range(1, MAX_SHARE + 1)
        for smallest in (1, 2, 3)
    ]
    allowed = [shares for shares in candidates if _is_at_least(shares, min_fraction)]
    best = min(seconds_with(shares, seconds) for shares in allowed)
    return next(s for s in allowed if seconds_with(s, seconds) <= _ROUNDING_COST * best)


def _is_at_least(shares: Shares, fraction: float) -> bool:
    return not shares or min(shares) >= fraction * sum(shares)


def smoothed(seconds: Sequence[float]) -> list[float]:
    """Replaces unknown times, and those that are close to the median, with the median."""
    usual = statistics.median_low([each for each in seconds if each] or [1.0])
    return [s if s and not 1 / _SIMILAR < s / usual < _SIMILAR else usual for s in seconds]
