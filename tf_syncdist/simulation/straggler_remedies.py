"""Finds why workers wait for each other, and simulates the remedies. No I/O or clocks."""

import dataclasses
from collections.abc import Sequence

import numpy as np

from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.simulation.jobs import simulate

# A worker is slow if its median step takes this many times as long as that of the fast workers.
_SLOW = 1.2
# Delays are not random if a single worker causes this fraction of the waiting.
_MAIN_CAUSE = 0.8


@dataclasses.dataclass(frozen=True)
class MeasuredUpdates:
    """The times of updates that have waited for all workers, in seconds.

    Attributes:
        compute: By update and worker, the time that is assumed to grow with the examples.
        other: Likewise, the time for input and callbacks.
        communication: The typical time of the all-reduces.
    """

    compute: np.ndarray
    other: np.ndarray
    communication: float

    @property
    def update_seconds(self) -> float:
        return float(self._seconds().max(axis=1).mean())

    @property
    def waiting_seconds(self) -> float:
        """How long the average worker waits for the slowest in an update."""
        return self.update_seconds - float(self._seconds().mean())

    @property
    def busy_seconds(self) -> np.ndarray:
        """Each worker's typical time for an update."""
        return np.median(self.compute + self.other, axis=0)

    def slow_workers(self) -> list[int]:
        """Returns the workers that cause most of the waiting by being slow, the slowest first."""
        busy = self.busy_seconds
        if 2 * (busy.max() - busy.mean()) < self.waiting_seconds:
            return []
        return [int(worker) for worker in np.argsort(-busy) if busy[worker] > _SLOW * busy.min()]

    def pausing_worker(self) -> int | None:
        """Returns the worker that causes nearly all waiting, even if its typical step is fast."""
        seconds = self._seconds()
        caused = np.bincount(seconds.argmax(axis=1), seconds.max(axis=1) - seconds.mean(axis=1))
        return int(caused.argmax()) if caused.max() > _MAIN_CAUSE * caused.sum() else None

    def is_slow_in_step(self, worker: int) -> bool:
        """Returns whether a worker loses its time in computation, not in input or callbacks."""
        compute, other = (np.median(times, axis=0) for times in (self.compute, self.other))
        return bool(compute[worker] - compute.min() >= other[worker] - other.min())

    def gain_of_resizing(self, factors: Sequence[float] | np.ndarray) -> float:
        """Returns the speed-up if each worker's part of the batch is multiplied by a factor."""
        return self.update_seconds / float(self._seconds(np.array(factors)).max(axis=1).mean())

    def best_backup_workers(self) -> tuple[int, float]:
        """Returns the best number of backup workers at the same global batch, and its speed-up."""
        workers, gains = self.compute.shape[1], {}
        for count in {1, 2, workers // 16, workers // 8} & set(range(1, workers // 2 + 1)):
            seconds = self._seconds(workers / (workers - count))
            job = simulate(seconds, BackupWorkers(count), late_workers_stay_busy=True)
            gains[count] = self.update_seconds / float(job.round_seconds.mean())
        return max(gains.items(), key=lambda item: item[1])

    def _seconds(self, factors: np.ndarray | float = 1.0) -> np.ndarray:
        return np.maximum(self.compute * factors + self.other + self.communication, 1e-6)
