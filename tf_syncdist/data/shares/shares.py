"""Assigns whole batches or pieces to workers by their speeds. No I/O, clocks or TensorFlow."""

import collections
import heapq
import itertools
from collections.abc import Iterator, Mapping, Sequence

from tf_syncdist.balancing.proportions import MAX_SHARE, by_speed, seconds_with, smoothed
from tf_syncdist.balancing.proportions import Shares as Shares
from tf_syncdist.balancing.proportions import in_lowest_terms as in_lowest_terms
from tf_syncdist.balancing.proportions import in_whole_units as in_whole_units

# Unequal turns change the rounding of metrics, so they must save this long in an evaluation.
_MIN_EVALUATION_SECONDS = 0.25


def turns_by_shares(workers: Sequence[int], shares: Sequence[int]) -> tuple[int, ...]:
    """Returns a cycle that assigns whole batches to `workers` in proportion to their shares.

    A part of a cycle is balanced too.

    Example:

    >>> turns_by_shares([0, 2], [3, 1])
    (0, 0, 0, 2)
    """
    if max(shares, default=0) > MAX_SHARE:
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
    seconds = smoothed(batch_seconds)
    shares = by_speed(seconds)
    saved = batches * (seconds_with((), seconds) - seconds_with(shares, seconds))
    return turns_by_shares(workers, shares if saved >= _MIN_EVALUATION_SECONDS else ())


def pieces_by_speed(count: int, piece_seconds: Mapping[int, float]) -> dict[int, int]:
    """Divides `count` pieces among workers, given each one's time per piece, or 0 if unknown."""
    speeds = [1 / seconds for seconds in smoothed(list(piece_seconds.values()))]
    counts = collections.Counter(_assign(count, dict(zip(piece_seconds, speeds, strict=True))))
    return {worker: counts[worker] for worker in piece_seconds}


def _assign(count: int, speeds: Mapping[int, float]) -> tuple[int, ...]:
    """Assigns each of `count` equal tasks to the worker that would finish it first."""

    def ends(worker: int) -> Iterator[tuple[float, float, int]]:
        return ((task / speeds[worker], -speeds[worker], worker) for task in itertools.count(1))

    earliest = itertools.islice(heapq.merge(*map(ends, speeds)), count)
    return tuple(worker for _, _, worker in earliest)
