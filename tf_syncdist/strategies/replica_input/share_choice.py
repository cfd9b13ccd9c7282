"""Chooses the shares of `worker_shares="auto"`. No I/O, clocks or TensorFlow.

An absent worker is a worker with a share of zero. It gets a share again once it has caught up.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.data.shares import shares
from tf_syncdist.data.shares.shares import Shares

# A few steps prove only a large imbalance: the ratio of the longest step time to the shortest.
_EARLY_IMBALANCE = 1.4


class WorkerStatus(NamedTuple):
    """What a worker with the job's training state reports before a choice.

    Attributes:
        batch_seconds: How long it would need for a whole batch; 0 if unknown.
        is_awaited: Whether rounds are known to wait for it. Otherwise it could miss the next ones.
        refill_seconds: How long it would wait for input while it fills a cache with another part.
    """

    batch_seconds: float = 0.0
    is_awaited: bool = True
    refill_seconds: float = 0.0


@dataclasses.dataclass(frozen=True)
class Occasion:
    """The point in a `fit` at which the shares are chosen.

    Attributes:
        min_fraction: The smallest fraction of a batch that a worker with a share may get.
        is_early: Whether the times come from the first few steps only.
        ends_epoch: Whether the times come from a whole epoch of this `fit`.
        remaining_steps: How many steps could gain from new shares.
        follows_speeds: Whether the input allows a change that only saves time.
        follows_members: Whether it allows a change that keeps examples from being left out.
    """

    min_fraction: float = 0.0
    is_early: bool = False
    ends_epoch: bool = False
    remaining_steps: int = 0
    follows_speeds: bool = True
    follows_members: bool = True


class ShareChoice(NamedTuple):
    """A choice, and what the next one needs to know.

    Attributes:
        shares: The shares from now on.
        wanted: The shares that the input would get if it allowed any change.
        present: The workers that can compute a share.
        slowness: By worker, its last known time relative to the fastest worker's; 0 if unknown.
        earlier: By worker, its time in the epoch before this choice; empty if there was none.
    """

    shares: Shares = ()
    wanted: Shares = ()
    present: tuple[int, ...] = ()
    slowness: tuple[float, ...] = ()
    earlier: tuple[float, ...] = ()


def holders(of: Shares, num_workers: int) -> tuple[int, ...]:
    """Returns the workers whose share is not zero."""
    return tuple(worker for worker in range(num_workers) if not of or of[worker])


def choose(
    last: ShareChoice, statuses: Mapping[int, WorkerStatus], num_workers: int, occasion: Occasion
) -> ShareChoice:
    """Returns the next choice, given the status of each worker that has the training state.

    Example:

    >>> statuses = {0: WorkerStatus(1.0), 2: WorkerStatus(3.0)}
    >>> choose(ShareChoice((3, 3, 1)), statuses, 3, Occasion()).shares
    (3, 0, 1)
    """
    workers, before = range(num_workers), holders(last.shares, num_workers)
    ready = [w for w in sorted(statuses) if w in before or statuses[w].is_awaited]
    present = tuple(ready or sorted(statuses))
    measured = [statuses[w].batch_seconds if w in present else 0.0 for w in workers]
    fastest = min(filter(None, measured), default=1.0)
    remembered = last.slowness or [0.0] * num_workers
    slowness = tuple(
        own / fastest or known for own, known in zip(measured, remembered, strict=True)
    )

    if present == before:
        refill_seconds = max(statuses[w].refill_seconds for w in present)
        chosen = _by_speeds(last, present, measured, refill_seconds, occasion)
        is_allowed = occasion.follows_speeds
    else:
        seconds = [fastest * slowness[w] for w in present]
        chosen = shares.rebalanced((), [seconds], occasion.min_fraction)
        is_allowed = occasion.follows_members
    of_present = dict(zip(present, chosen or [1] * len(present), strict=True))
    wanted = shares.in_lowest_terms([of_present.get(w, 0) for w in workers])
    is_comparable = occasion.ends_epoch and present == before and all(measured[w] for w in present)
    earlier = tuple(measured) if is_comparable else ()
    return ShareChoice(wanted if is_allowed else last.shares, wanted, present, slowness, earlier)


def _by_speeds(
    last: ShareChoice,
    present: Sequence[int],
    measured: Sequence[float],
    refill_seconds: float,
    occasion: Occasion,
) -> Shares:
    """Returns the shares of the present workers, if those are the same as before."""
    current = shares.in_lowest_terms([last.shares[w] for w in present]) if last.shares else ()
    if not shares.is_at_least(current, occasion.min_fraction):
        current = ()
    seconds = [measured[w] for w in present]
    steps = [n * each for n, each in zip(current or [1] * len(seconds), seconds, strict=True)]
    if not all(seconds) or (occasion.is_early and max(steps) <= _EARLY_IMBALANCE * min(steps)):
        return current
    earlier = [[last.earlier[w] for w in present]] if last.earlier else []
    chosen = shares.rebalanced(current, [*earlier, seconds], occasion.min_fraction)
    saved = shares.seconds_with(current, seconds) - shares.seconds_with(chosen, seconds)
    return chosen if saved * occasion.remaining_steps >= refill_seconds else current
