"""The job's one record of the workers' recent step times. No I/O or clocks."""

import collections
import itertools
import statistics
from collections.abc import Collection
from typing import NamedTuple

from tf_syncdist.observability.reports import TimingReport
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_STEPS_PER_WORKER = 32
# Rare delays show only in many updates. The limit is on updates times workers.
_MAX_SAMPLES, _MIN_UPDATES = 4000, 20
# The medians of `timing` are over at least and at most this many updates.
_MIN_TIMED, _MAX_TIMED = 4, 64


def was_on_time(step: pb.StepFinished) -> bool:
    """Returns whether at least half of a step's slices have used the worker's values."""
    if step.HasField("used_fraction"):
        return step.used_fraction >= 0.5
    return step.outcome == pb.CONTRIBUTED


class _Times(NamedTuple):
    """A worker's seconds in one update. A late worker has no `wait`."""

    compute: float = 0.0
    input: float = 0.0
    callbacks: float = 0.0
    wait: float | None = None

    @property
    def busy(self) -> float:
        return self.compute + self.input + self.callbacks


class WorkerTimes:
    """Collects the times that workers report at the end of each step.

    A worker's wait for an all-reduce includes its wait for slower workers. The last worker to
    arrive waits only for the communication, so the shortest wait of an update measures that.
    """

    def __init__(self, num_workers: int) -> None:
        self._max_updates = max(_MIN_UPDATES, _MAX_SAMPLES // num_workers)
        # By worker, and by whether it has replayed the steps.
        self._busy: dict[tuple[int, bool], collections.deque[float]] = collections.defaultdict(
            lambda: collections.deque(maxlen=_STEPS_PER_WORKER)
        )
        # By worker, the sum over the steps that have only accumulated gradients.
        self._accumulating: dict[int, _Times] = {}
        self._updates: dict[int, dict[int, _Times]] = {}
        self._first_step = 0
        self._traced_steps: set[int] = set()

    def start_period(self, step: int) -> None:
        """Leaves earlier steps out of the `samples`, because the shares are new."""
        self._first_step = max(self._first_step, step)
        self._traced_steps -= {traced for traced in self._traced_steps if traced <= step}

    def add(self, worker: int, step: pb.StepFinished) -> None:
        before = self._accumulating.pop(worker, _Times())
        if step.is_first:
            self._traced_steps.add(step.step)
        if step.is_first or step.has_compiled:
            return
        busy = max(0.0, step.elapsed_seconds - step.wait_seconds)
        self._busy[worker, step.outcome == pb.REPLAYED].append(busy)
        compute = min(busy, max(0.0, step.step_seconds - step.input_seconds - step.wait_seconds))
        reading = min(busy - compute, step.input_seconds)
        times = _Times(
            before.compute + compute,
            before.input + reading,
            before.callbacks + busy - compute - reading,
            min(step.wait_seconds, step.elapsed_seconds) if was_on_time(step) else None,
        )
        if not step.all_reduces:
            self._accumulating[worker] = times
        elif step.outcome in (pb.CONTRIBUTED, pb.LATE):
            self._updates.setdefault(step.step, {})[worker] = times
            if len(self._updates) > self._max_updates:
                del self._updates[next(iter(self._updates))]

    def busy_seconds(self, worker: int) -> float:
        """Returns a worker's typical step time. One with slow callbacks may only ever replay."""
        kinds = (self._busy.get((worker, is_replay)) for is_replay in (False, True))
        return max(statistics.median(seconds or [0.0]) for seconds in kinds)

    def timing(self) -> TimingReport | None:
        """Returns medians over the workers that were on time, or `None` after too few updates."""
        recent = itertools.islice(reversed(self._updates.values()), _MAX_TIMED)
        pairs = ([(t.busy, t.wait) for t in u.values() if t.wait is not None] for u in recent)
        updates = list(filter(None, pairs))
        if len(updates) < _MIN_TIMED:
            return None
        return TimingReport(
            statistics.median(busy + wait for update in updates for busy, wait in update),
            statistics.median(busy for update in updates for busy, _ in update),
            statistics.median(min(wait for _, wait in update) for update in updates),
        )

    def add_samples(self, reply: pb.ReportReply, without: Collection[int]) -> None:
        """Adds the recent updates. A worker that has not computed one gets its typical times."""
        # A new graph discards the earlier times only when it has enough of its own. It may be for
        # a single step, such as a short last batch.
        settled = min(list(self._updates)[-_MIN_UPDATES:], default=0)
        first = max([self._first_step, *(step for step in self._traced_steps if step <= settled)])
        updates = [update for step, update in self._updates.items() if step >= first]
        typical = {}
        for worker in sorted({worker for worker, _ in self._busy} - {*without}):
            own = [update[worker][:3] for update in updates if worker in update]
            own = own or [(0.0, 0.0, self.busy_seconds(worker))]
            typical[worker] = _Times(*map(statistics.median, zip(*own, strict=True)))
        reply.sampled_workers.extend(typical)
        for update in updates:
            row = [update.get(worker, times) for worker, times in typical.items()]
            waits = [times.wait for times in update.values() if times.wait is not None]
            reply.recent_updates.add(
                compute_seconds=[times.compute for times in row],
                other_seconds=[times.input + times.callbacks for times in row],
                input_seconds=[times.input for times in row],
                communication_seconds=min(waits, default=0.0),
            )
