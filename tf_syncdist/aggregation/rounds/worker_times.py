"""Keeps each worker's recent step times, for the diagnosis of stragglers. No I/O or clocks."""

import collections
import statistics
from typing import NamedTuple

from tf_syncdist.proto import tf_syncdist_pb2 as pb

_STEPS_PER_WORKER = 32
# Rare delays show only in many updates. The limit is on updates times workers.
_MAX_SAMPLES, _MIN_UPDATES = 4000, 20


def was_on_time(step: pb.StepFinished) -> bool:
    """Returns whether at least half of a step's slices have used the worker's values."""
    if step.HasField("used_fraction"):
        return step.used_fraction >= 0.5
    return step.outcome == pb.CONTRIBUTED


class _Times(NamedTuple):
    compute: float = 0.0
    other: float = 0.0
    wait: float = 0.0


class WorkerTimes:
    """Collects the times that workers report at the end of each step."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._max_updates = max(_MIN_UPDATES, _MAX_SAMPLES // num_workers)
        # By worker, and by whether it has replayed the steps.
        self._busy: dict[tuple[int, bool], collections.deque[float]] = collections.defaultdict(
            lambda: collections.deque(maxlen=_STEPS_PER_WORKER)
        )
        # By worker, the sum over the steps that have only accumulated gradients.
        self._accumulating: dict[int, _Times] = {}
        self._updates: dict[int, dict[int, _Times]] = {}

    def add(self, worker: int, step: pb.StepFinished) -> None:
        before = self._accumulating.pop(worker, _Times())
        if step.is_first:
            self._updates.clear()
            return
        if step.has_compiled:
            return
        busy = max(0.0, step.elapsed_seconds - step.wait_seconds)
        self._busy[worker, step.outcome == pb.REPLAYED].append(busy)
        compute = min(busy, max(0.0, step.step_seconds - step.input_seconds - step.wait_seconds))
        times = _Times(before.compute + compute, before.other + busy - compute, step.wait_seconds)
        if not step.all_reduces:
            self._accumulating[worker] = times
        elif was_on_time(step):
            self._updates.setdefault(step.step, {})[worker] = times
            if len(self._updates) > self._max_updates:
                del self._updates[next(iter(self._updates))]

    def busy_seconds(self, worker: int) -> float:
        """Returns a worker's typical step time. One with slow callbacks may only ever replay."""
        kinds = (self._busy.get((worker, is_replay)) for is_replay in (False, True))
        return max(statistics.median(seconds or [0.0]) for seconds in kinds)

    def samples(self) -> list[pb.UpdateSample]:
        workers = range(self._num_workers)
        return [
            pb.UpdateSample(
                compute_seconds=[update[worker].compute for worker in workers],
                other_seconds=[update[worker].other for worker in workers],
                communication_seconds=min(times.wait for times in update.values()),
            )
            for update in self._updates.values()
            if len(update) == self._num_workers
        ]
