"""Decides whom a collective waits for, and when it closes. No I/O, clocks or locks."""

import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tf_syncdist.cutoff.planning import Decision
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class JobProgress(NamedTuple):
    """What the rules need to know about the job.

    Attributes:
        now: The current time.
        live: The workers that have neither left nor been evicted.
        needed: Those of them that are not catching up.
        steps_begun: Returns how many steps a worker has begun.
        cutoff: Applies the straggler policy to the time of the first data, the number of workers
            that have arrived, and the workers that are still awaited.
        is_paused: Whether training waits until `min_workers` workers are live again.
        is_over: Whether a worker's script has ended the job.
    """

    now: float
    live: frozenset[int]
    needed: frozenset[int]
    steps_begun: Callable[[int], int]
    cutoff: Callable[[float, int, set[int]], Decision]
    is_paused: bool = False
    is_over: bool = False


@dataclasses.dataclass(eq=False)
class Arrivals:
    """The workers of one open collective.

    Attributes:
        rule: Its waiting rule.
        step: The number of steps after which it takes place, if the workers count the same steps.
        arrived: The workers that have sent their parts.
        waiting: Those that have not sent a part of another collective since, as after a timeout.
        first_data_at: When the first worker with data arrived, if any has.
        is_superseded: Whether the rule is ordered, and a later collective has closed.
        elsewhere: The workers to whose collectives this one has yielded.
    """

    rule: pb.WaitRule
    step: int | None = None
    arrived: set[int] = dataclasses.field(default_factory=set)
    waiting: set[int] = dataclasses.field(default_factory=set)
    first_data_at: float | None = None
    is_superseded: bool = False
    elsewhere: set[int] = dataclasses.field(default_factory=set)

    def awaited(self, job: JobProgress) -> set[int]:
        """Returns the workers that the rule names and that may still arrive."""
        return {w for w in self._absent(job) if not self._has_passed(w, job)}

    def skipped(self, job: JobProgress) -> set[int]:
        """Returns the workers that have passed this collective without a reason to miss it."""
        return {w for w in self._absent(job) & job.needed if self._has_passed(w, job)}

    def decide(self, job: JobProgress) -> Decision:
        """Decides whether the collective closes now."""
        awaited, wait_for = self.awaited(job), self.rule.wait_for
        # The job cannot train yet anyway, and a worker that returns would miss its first steps.
        is_limited = self.rule.patience_seconds > 0 and self.first_data_at is not None
        awaits_return = job.is_paused and wait_for == pb.WAIT_FOR_LIVE and is_limited
        if not (awaited or awaits_return):
            return Decision(True, None, "no other worker can arrive")
        if self.first_data_at is None:
            # Otherwise a straggler that has replayed every step could close it without any data.
            return Decision(False, None, "no worker has data yet")
        if self.rule.patience_seconds > 0:
            deadline = self.first_data_at + self.rule.patience_seconds
            return Decision(job.now >= deadline, deadline, "the wait is limited")
        if wait_for == pb.WAIT_FOR_CUTOFF or (
            wait_for == pb.WAIT_FOR_CUTOFF_AND_WORKER_0 and 0 not in awaited
        ):
            return job.cutoff(self.first_data_at, len(self.arrived), awaited)
        return Decision(False, None, "a required worker is missing")

    def _absent(self, job: JobProgress) -> set[int]:
        wait_for = self.rule.wait_for
        workers = set(job.live if wait_for == pb.WAIT_FOR_LIVE else job.needed)
        if self.rule.among:
            workers &= set(self.rule.among)
        if wait_for == pb.WAIT_FOR_ABSENT and not job.is_over:
            workers = set(self.rule.among)
        elif wait_for == pb.WAIT_FOR_NONE:
            workers = set()
        elif wait_for == pb.WAIT_FOR_LOWEST:
            workers = set(sorted(workers)[:1])
        return workers - self.arrived

    def _has_passed(self, worker: int, job: JobProgress) -> bool:
        is_in_later_step = self.step is not None and job.steps_begun(worker) > self.step
        return is_in_later_step or self.is_superseded or worker in self.elsewhere


def break_deadlock(
    collectives: Sequence[Arrivals], job: JobProgress, in_first_step: Collection[int]
) -> bool:
    """Makes one collective stop waiting for workers that wait for its own workers.

    Args:
        collectives: The open collectives. Of two that yield equally, the first one does.
        job: The workers' progress.
        in_first_step: The workers that wait for all others to begin training a model.

    Returns:
        Whether a collective has yielded. The caller must then close what it can, and call again.
    """
    yielding = [collective for collective in collectives if collective.rule.yields]
    for collective in sorted(yielding, key=lambda one: -one.rule.yields):
        blocked = set(in_first_step)
        for other in collectives:
            if other is not collective and other.awaited(job) & collective.waiting:
                blocked |= other.waiting
        if blocked and (blocked := blocked & collective.awaited(job)):
            collective.elsewhere |= blocked
            return True
    return False
