"""Chooses automatic shares between the passes over a divided source. No I/O, clocks or TensorFlow.

An absent worker is a worker with a share of zero. It gets a share again once it has caught up.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.balancing.proportions import Shares, fractions, holders
from tf_syncdist.balancing.share_schedule import LARGE_IMBALANCE
from tf_syncdist.balancing.step_times import Pace, ShareLimits, best_shares, saved_seconds

_KEPT_SHARES = 8


class WorkerStatus(NamedTuple):
    """What a worker with the job's training state reports before a choice.

    Attributes:
        batch_seconds: Its step time divided by its fraction of the batch; 0 if unknown.
        is_awaited: Whether rounds are known to wait for it. Otherwise it could miss the next ones.
        refill_seconds: How long it would wait for input while it fills a cache with another part.
        compile_seconds: How long it needs to trace and compile its step for another size.
        max_fraction: The largest fraction that has worked, if a larger one has run out of memory.
    """

    batch_seconds: float = 0.0
    is_awaited: bool = True
    refill_seconds: float = 0.0
    compile_seconds: float = 0.0
    max_fraction: float = 0.0


@dataclasses.dataclass(frozen=True)
class Occasion:
    """The point in a `fit` at which the shares are chosen.

    Attributes:
        min_fraction: The smallest fraction of a batch that a worker with a share may get.
        is_early: Whether the times come from the first few steps only.
        ends_epoch: Whether the times come from a whole epoch of this `fit`.
        remaining_steps: How many steps could gain from new shares; infinite if that is unknown.
        follows_speeds: Whether the input allows a change that only saves time.
        follows_members: Whether it allows a change that keeps examples from being left out.
    """

    min_fraction: float = 0.0
    is_early: bool = False
    ends_epoch: bool = False
    remaining_steps: float = math.inf
    follows_speeds: bool = True
    follows_members: bool = True


class ShareChoice(NamedTuple):
    """A choice, and what the next one needs to know.

    Attributes:
        shares: The shares from now on.
        present: The workers that can compute a share.
        paces: By worker, the fields of its last known `Pace`; empty before the first choice.
        has_epoch: Whether those come from an epoch of the present workers.
        compiled: The latest shares that the job has used.
        head_steps: How many steps the head of the first pass has taken, once it is complete.
    """

    shares: Shares = ()
    present: tuple[int, ...] = ()
    paces: tuple[tuple[float, ...], ...] = ()
    has_epoch: bool = False
    compiled: tuple[Shares, ...] = ()
    head_steps: int = 0

    @property
    def knows_speeds(self) -> bool:
        return any(Pace(*pace).seconds for pace in self.paces)


def choose(
    last: ShareChoice, statuses: Mapping[int, WorkerStatus], num_workers: int, occasion: Occasion
) -> ShareChoice:
    """Returns the next choice, given the status of each worker that has the training state.

    Example:

    >>> statuses = {0: WorkerStatus(1.0), 2: WorkerStatus(3.0)}
    >>> choose(ShareChoice((3, 3, 1)), statuses, 3, Occasion()).shares
    (3, 0, 1)
    """
    before, own = holders(last.shares, num_workers), fractions(last.shares, num_workers)
    ready = [w for w in sorted(statuses) if w in before or statuses[w].is_awaited]
    present = tuple(ready or sorted(statuses))
    earlier = [Pace(*pace) for pace in last.paces] or [Pace()] * num_workers
    measured = {w: seconds for w in present if (seconds := statuses[w].batch_seconds * own[w])}
    paces = [p.updated(own[w], measured[w]) if w in measured else p for w, p in enumerate(earlier)]
    compiled = (*(each for each in last.compiled if each != last.shares), last.shares)
    most = [statuses.get(w, WorkerStatus()).max_fraction or math.inf for w in range(num_workers)]
    limits = ShareLimits(occasion.min_fraction, most, compiled)

    wanted, is_allowed = best_shares(present, paces, limits), occasion.follows_members
    is_complete = present == before == tuple(measured)
    if present == before and limits.fit_in_memory(last.shares):
        is_allowed = occasion.follows_speeds
        # New shares must have been better in both epochs, so that they do not chase a moving load.
        periods = [earlier, paces] if last.has_epoch else [paces]
        saved = _saved_seconds(last.shares, wanted, periods, occasion) if is_complete else 0.0
        cost = max(
            statuses[w].refill_seconds + statuses[w].compile_seconds * (wanted not in compiled)
            for w in present
        )
        if limits.allow(last.shares) and not (saved and saved * occasion.remaining_steps >= cost):
            wanted = last.shares
    return ShareChoice(
        wanted if is_allowed else last.shares,
        present,
        tuple(map(tuple, paces)),
        is_complete and occasion.ends_epoch,
        compiled[-_KEPT_SHARES:],
        last.head_steps,
    )


def _saved_seconds(
    current: Shares, wanted: Shares, periods: Sequence[Sequence[Pace]], occasion: Occasion
) -> float:
    times = [periods[-1][worker].seconds for worker in holders(current, len(periods[-1]))]
    if occasion.is_early and max(times) <= LARGE_IMBALANCE * min(times):
        return 0.0
    return saved_seconds(current, wanted, periods)
