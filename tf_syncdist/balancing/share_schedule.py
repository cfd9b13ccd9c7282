"""Chooses the shares by which workers divide each batch, and the first step that uses them.

The coordinator applies this rule once in each round, and publishes a change a few steps ahead. A
change has to pay for the compilation of the new sizes: the job first loses that much time with the
old ones. So a load that keeps moving, or a short absence, costs at most twice the optimum.
"""

import collections
import math
import statistics
from collections.abc import Collection, Sequence
from typing import NamedTuple

from tf_syncdist.balancing.proportions import Shares, holders, restricted
from tf_syncdist.balancing.step_times import (
    Pace,
    ShareLimits,
    best_shares,
    saved_seconds,
)

# A few steps prove only a large imbalance: the ratio of the longest step time to the shortest.
FEW_STEPS, LARGE_IMBALANCE = 10, 1.4
_MANY_STEPS = 64
# The first steps with some shares can prove a gross one. Later, they could be a passing burst.
_FIRST_STEPS, _GROSS_IMBALANCE = 6, 2.0
# The speeds are compared once in this many steps, because the coordinator holds its lock meanwhile.
_INTERVAL = 4
# The schedule keeps this many changes. They include all that a worker may have yet to reach.
_KEPT_CHANGES = 16


class ShareChange(NamedTuple):
    """The shares that apply to `step` and to all later steps, until the next change."""

    step: int
    shares: Shares


class Load(NamedTuple):
    """What a worker reports after a step; see `ShareLoad` in the protocol."""

    fraction: float = 0.0
    seconds: float = 0.0
    compile_seconds: float = 0.0
    min_fraction: float = 0.0
    max_fraction: float = 0.0
    remaining_steps: int = 0


def first_step(closing: int, previous: int, first_changeable: int) -> int:
    """Returns the step of a change that is published before the results of a round.

    One more round has to close before any worker reads its input for that step. A majority of the
    workers then holds the change, so that a failover keeps it. With gradient accumulation, the
    step is also the first of an update.

    Args:
        closing: The step of the round.
        previous: The last earlier step with an all-reduce; -1 if there is none.
        first_changeable: The first step that no worker can begin without those results, if every
            step has an all-reduce.
    """
    return closing + 1 + max(closing - previous, 1) * (first_changeable - closing)


def following_members(
    schedule: Sequence[ShareChange], step: int, present: Collection[int], num_workers: int
) -> Sequence[ShareChange]:
    """Like `ShareScheduler.extended`, for a job that ignores speeds. Each share is 1 or 0."""
    latest = schedule[-1] if schedule else ShareChange(0, ())
    if not present or {*present} == {*holders(latest.shares, num_workers)}:
        return schedule
    shares = restricted((), present, num_workers)
    return [*schedule, ShareChange(max(step, latest.step + 1), shares)][-_KEPT_CHANGES:]


class AbsenceCost:
    """Decides when an absent worker loses its share.

    Until then, every step is repeated for its part, and so takes about twice as long.
    """

    def __init__(self, num_workers: int) -> None:
        self._compile_seconds = [0.0] * num_workers
        self._since: float | None = None

    def record(self, worker: int, compile_seconds: float, keeps_gradients: bool) -> None:
        """A step that is repeated whole needs the new size anyway."""
        self._compile_seconds[worker] = compile_seconds if keeps_gradients else 0.0

    def is_worth_waiting(
        self, schedule: Sequence[ShareChange], shares: Shares, present: Collection[int], now: float
    ) -> bool:
        """Returns whether to keep the latest shares, although workers that have one are absent."""
        count = len(self._compile_seconds)
        if not {*present} < {*holders(shares, count)}:
            self._since = None
            return False
        self._since = now if self._since is None else self._since
        is_compiled = any({*holders(change.shares, count)} == {*present} for change in schedule)
        cost = max((self._compile_seconds[worker] for worker in present), default=0.0)
        return not is_compiled and (now - self._since) / 2 < cost


class ShareScheduler:
    """Collects the workers' loads, and extends the schedule.

    The schedule itself is an argument, because it outlives a coordinator. Its successor measures
    the speeds again.
    """

    def __init__(self, num_workers: int) -> None:
        self._workers = range(num_workers)
        self._loads = [Load()] * num_workers
        # The steps that each worker has computed with the latest shares, and when those began.
        self._recent = [collections.deque[Load](maxlen=_MANY_STEPS) for _ in self._workers]
        self._since = 0
        # Each worker's pace with the earlier shares, and with the latest ones.
        self._earlier, self._paces = [Pace()] * num_workers, [Pace()] * num_workers
        self._is_followed = True
        self._compared_at = 0
        self._lost_seconds = 0.0

    def add(self, worker: int, step: int, load: Load | None) -> None:
        """Records a step. It has no load if its `fit` does not follow the schedule."""
        self._is_followed = load is not None
        if load is None:
            return
        self._loads[worker] = load
        if step >= self._since and load.seconds > 0 and load.fraction > 0:
            self._recent[worker].append(load)

    def extended(
        self,
        schedule: Sequence[ShareChange],
        step: int,
        present: Collection[int],
        in_use: Shares = (),
    ) -> Sequence[ShareChange]:
        """Returns the schedule, with a change from `step` on if one is due.

        Args:
            schedule: The changes so far.
            step: The result of `first_step`.
            present: The workers that can compute a share.
            in_use: The shares of the round that is closing. They may come from a backup, or from a
                `fit` that divides its source, and the next `fit` then starts with them.
        """
        latest = schedule[-1] if schedule else ShareChange(0, in_use)
        self._begin_period(latest.step)
        compiled = [(), *(change.shares for change in schedule), latest.shares]
        here = tuple(sorted(present))
        if in_use and not self._is_followed and holders(in_use, len(in_use)) == here:
            shares = in_use
        else:
            shares = self._choose(latest.shares, step, here, compiled)
        # A worker that is restarted later must find the initial shares in the schedule.
        if shares == latest.shares and (schedule or not shares):
            return schedule
        change = ShareChange(max(step, latest.step + 1), shares)
        self._begin_period(change.step)
        return [*schedule, change][-_KEPT_CHANGES:]

    def _begin_period(self, step: int) -> None:
        if step != self._since:
            self._since, self._earlier, self._lost_seconds = step, list(self._paces), 0.0
            for recent in self._recent:
                recent.clear()

    def _choose(
        self, current: Shares, step: int, present: tuple[int, ...], compiled: Sequence[Shares]
    ) -> Shares:
        if not present:
            return current
        loads = [self._loads[worker] for worker in present]
        limits = ShareLimits(
            max(load.min_fraction for load in loads),
            [load.max_fraction or math.inf for load in self._loads],
            compiled,
        )
        cost = max(load.compile_seconds for load in loads)
        if present != holders(current, len(self._workers)):
            return best_shares(present, self._paces, limits)
        if not limits.fit_in_memory(current):
            return best_shares(present, self._paces, limits)
        measured = min(len(self._recent[worker]) for worker in present)
        if step < self._compared_at + (1 if measured == _FIRST_STEPS else _INTERVAL):
            return current
        steps, self._compared_at = min(step - self._compared_at, _MANY_STEPS), step
        shares, saved = self._faster(current, present, limits)
        if not limits.allow(current):
            # Another `fit` may need a larger minimum.
            shares = best_shares(present, self._paces, limits)
            return shares if limits.allow(shares) else current
        self._lost_seconds = self._lost_seconds + steps * saved if saved else 0.0
        remaining = min(load.remaining_steps for load in loads) or math.inf
        pays = shares in compiled or min(self._lost_seconds, saved * remaining) >= cost
        return shares if saved and pays else current

    def _faster(
        self, current: Shares, present: Sequence[int], limits: ShareLimits
    ) -> tuple[Shares, float]:
        """Updates the paces; returns better shares, if any, and the time that they save."""
        measured = min(len(self._recent[worker]) for worker in present)
        periods = [(FEW_STEPS, LARGE_IMBALANCE), (_MANY_STEPS, 0.0)]
        if measured < FEW_STEPS:
            periods = [(_FIRST_STEPS, _GROSS_IMBALANCE)]
        for count, imbalance in periods:
            if measured < count:
                break
            self._paces = self._measured(present, slice(-count, None))
            times = [self._paces[worker].seconds for worker in present]
            if max(times) <= imbalance * min(times):
                continue
            shares = best_shares(present, self._paces, limits)
            # The gain must show in both halves, so that the shares do not chase a short burst.
            halves = (slice(-count, -count // 2), slice(-count // 2, None))
            if saved := saved_seconds(
                current, shares, [self._measured(present, h) for h in halves]
            ):
                return shares, saved
        self._settle_paces(present)
        return current, 0.0

    def _measured(self, present: Sequence[int], steps: slice) -> list[Pace]:
        paces = list(self._paces)
        for worker in present:
            loads = list(self._recent[worker])[steps]
            paces[worker] = self._earlier[worker].updated(
                statistics.median(load.fraction for load in loads),
                statistics.median(load.seconds for load in loads),
            )
        return paces

    def _settle_paces(self, present: Sequence[int]) -> None:
        """Keeps a later change of the load from being taken for the effect of the last shares."""
        for worker in present:
            if len(self._recent[worker]) >= 2 * FEW_STEPS:
                self._earlier[worker] = self._paces[worker]
