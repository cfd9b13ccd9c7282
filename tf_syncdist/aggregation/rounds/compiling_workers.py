"""Decides how rounds treat the workers that trace or compile. No I/O, clocks or locks.

A compilation is neither random nor lasting, so dropping that worker's gradients gains little and
says nothing about later rounds. A worker announces one before it begins, and is then either:

* *Awaited*: no slice closes without it, and the planner does not see the round.
* *Excused*: it counts as absent until it has caught up. That applies once its deadline has passed,
  and from the start if it was restarted or is far behind.
"""

import dataclasses
import math
from collections.abc import Callable, Collection


@dataclasses.dataclass(slots=True)
class _Compilation:
    """The steps that a worker has announced. With a deferred update, it may be a round ahead."""

    first_step: int
    last_step: int
    deadline: float


class CompilingWorkers:
    """The announcements that still affect a shard's rounds. It is false if there are none."""

    def __init__(self) -> None:
        self._by_worker: dict[int, _Compilation] = {}

    def __bool__(self) -> bool:
        return bool(self._by_worker)

    def announce(self, worker: int, step: int, deadline: float = -math.inf) -> None:
        """Records that a worker compiles for a step. Without a deadline, it is excused at once."""
        known = self._by_worker.get(worker)
        # A lagging worker's earlier step has already been dealt with.
        is_pending = known is not None and known.deadline > -math.inf
        first_step = min(known.first_step, step) if known and is_pending else step
        self._by_worker[worker] = _Compilation(first_step, step, deadline)

    def forget(self, worker: int) -> None:
        self._by_worker.pop(worker, None)

    def awaited(self, step: int, now: float) -> dict[int, float]:
        """Returns the workers for which a round waits, each with its deadline."""
        return {w: deadline for w, deadline in self._deadlines(step).items() if now < deadline}

    def excused(self, step: int, now: float) -> set[int]:
        """Returns the workers that count as absent in a round."""
        return {w for w, deadline in self._deadlines(step).items() if now >= deadline}

    def on_caught_up(self, worker: int, step: int, now: float) -> bool:
        """Ends the excuse of a worker that has finished the latest round; returns if it had one."""
        known = self._by_worker.get(worker)
        has_ended = known is not None and known.last_step <= step and now >= known.deadline
        if has_ended:
            del self._by_worker[worker]
        return has_ended

    def end_round(
        self, step: int, now: float, contributors: Collection[int], position: Callable[[int], int]
    ) -> None:
        """Drops the announcements that a round has served.

        An announcement that came too late for its own round also holds the next one.

        Args:
            step: The round's last step.
            now: When it closed.
            contributors: The workers that are in all of its slices.
            position: Returns a worker's first unfinished step.
        """
        for worker, known in list(self._by_worker.items()):
            is_done = now < known.deadline and position(worker) > known.last_step
            if known.last_step <= step and (worker in contributors or is_done):
                del self._by_worker[worker]

    def _deadlines(self, step: int) -> dict[int, float]:
        return {w: one.deadline for w, one in self._by_worker.items() if one.first_step <= step}
