"""Keeps a part that automatic shares have enlarged from ending the job for lack of memory."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# Each device's copy of each metric variable, and its value.
_SavedMetrics = list[tuple[tf.Variable, np.ndarray]]


class MemoryGuard:
    """Repeats a step that has run out of memory with the last size that has worked.

    The remaining examples keep the weight of the whole part, as the others' do if a worker is
    absent. So the worker needs no agreement for that. All sizes are those of one device.

    Attributes:
        batch_size: The size of the largest global batch so far.
        max_fraction: The largest fraction of a batch that has worked, if a larger one has failed.
        safe_size: The size that a part is then cut to.
    """

    def __init__(self, worker: Worker) -> None:
        self.max_fraction = 0.0
        self._worker = worker
        self.batch_size = 0
        # The fraction of a full batch for each enlarged size that has worked.
        self._worked: dict[int, float] = {}
        self._failed_size, self.safe_size = math.inf, 0

    def take_step(self, step: Callable[[Any], Any], part: Any) -> Any:
        """Calls `step` with this worker's part of a batch, or with as much of it as fits."""
        if not isinstance(part, Part):
            return step(part)
        extent = variable_adapter.select_replica(0, part.extent).shape[0]
        self.batch_size = max(self.batch_size, extent)
        worker, shares = self._worker, self._worker.session.worker_shares
        fraction = shares[worker.role.task_index] / sum(shares) if shares else 0.0
        if fraction <= 1 / worker.role.num_workers:
            return step(part)
        measurements = worker.controller.measurements
        computed, attempts = measurements.computed_steps, _Attempts(self, worker, step, part)
        logs = worker.controller.take_step(attempts)
        is_whole = attempts.fitting is part and extent == self.batch_size
        if measurements.computed_steps > computed and is_whole:
            self._worked[max(_sizes(part))] = fraction
        return logs

    def fitting(self, part: Part) -> Part:
        """Returns as much of a part as is known to fit."""
        if max(_sizes(part)) < self._failed_size:
            return part

        def first_rows(batch: Any) -> Any:
            return rows.between(batch, 0, self.safe_size)

        if (devices := len(_sizes(part))) == 1:
            return part._replace(batch=first_rows(part.batch))
        pieces = [
            first_rows(variable_adapter.select_replica(n, part.batch)) for n in range(devices)
        ]
        return part._replace(batch=variable_adapter.per_replica(pieces))

    def is_untried(self, size: int) -> bool:
        return size > max(self._worked, default=0)

    def shrink(self, size: int, devices: int) -> bool:
        """Records a failure; returns whether the size is larger than without automatic shares."""
        count = self._worker.role.num_workers
        equal = math.ceil(self.batch_size / (count * devices))
        if size <= equal:
            return False
        smaller = [(each, fraction) for each, fraction in self._worked.items() if each < size]
        self._failed_size = size
        self.safe_size, self.max_fraction = max([(equal, 1 / count), *smaller])
        return True


class _Attempts:
    """The attempts at one step, for `RunController.take_step`."""

    def __init__(
        self, guard: MemoryGuard, worker: Worker, step: Callable[[Any], Any], part: Part
    ) -> None:
        self._guard, self._worker, self._step = guard, worker, step
        self._part = self.fitting = part
        self._saved: _SavedMetrics | None = None

    def run(self) -> Any:
        controller, part = self._worker.controller, self._part
        self.fitting, self._saved = self._guard.fitting(part), None
        if self.fitting is not part:
            kept = sum(_sizes(self.fitting)) / sum(_sizes(part))
            controller.reports.describe_input(cut_fraction=1 - kept)
        elif self._guard.is_untried(max(_sizes(part))):
            # A step that fails while it applies a deferred update could not be repeated.
            with controller.up_to_date():
                # Only a new size is likely to fail, and a copy in each step would cost time.
                self._saved = [(copy, copy.numpy()) for copy in self._metric_copies()]
        return self._step(self.fitting)

    def can_avoid(self, error: Exception) -> bool:
        sizes = _sizes(self.fitting)
        is_out_of_memory = isinstance(error, tf.errors.ResourceExhaustedError)
        return is_out_of_memory and self._guard.shrink(max(sizes), len(sizes))

    def after_failure(self, can_retry: bool) -> None:
        size = max(_sizes(self.fitting))
        if can_retry:
            say(self._repeating(size, self._restore_metrics(self._saved)))
        else:
            say(self._cannot_repeat(size))

    def _metric_copies(self) -> list[tf.Variable]:
        metrics = filter(variable_adapter.is_sync_on_read, self._worker.registry.alive())
        return [copy for metric in metrics for copy in variable_adapter.components(metric)]

    def _restore_metrics(self, saved: _SavedMetrics | None) -> bool:
        """Removes a failed attempt from the metrics; returns whether all of them had been saved.

        Other state is not restored, because the attempt may have loaded the job's values into it.
        """
        if saved is None:
            return False
        for copy, value in saved:
            copy.assign(value)
        # Tracing the attempt may have created a metric.
        return {id(copy) for copy, _ in saved}.issuperset(map(id, self._metric_copies()))

    def _repeating(self, size: int, has_restored_metrics: bool) -> str:
        metrics = "" if has_restored_metrics else "this epoch's loss and training metrics, and in "
        safe_size = self._guard.safe_size
        return (
            f"worker {self._worker.role.task_index} has run out of memory with {size} examples per "
            f"device, and returns to {safe_size}. It repeats the step, which may count twice "
            f"in {metrics}the state of layers, such as moving averages and random seeds. It leaves "
            "out the rest of its part until other workers can take it. To avoid that, use a "
            "smaller batch size or more workers"
        )

    def _cannot_repeat(self, size: int) -> str:
        return (
            f"worker {self._worker.role.task_index} has run out of memory with {size} examples per "
            "device, and cannot repeat its step with fewer, because it has begun to update its "
            'weights. Use a smaller batch size, or pass a list instead of worker_shares="auto"'
        )


def _sizes(part: Part) -> list[int]:
    """Returns the number of examples on each device."""
    devices = range(len(getattr(part.share, "values", [None])))
    return [
        rows.size_of_arrays(variable_adapter.select_replica(n, part.batch)) or 0 for n in devices
    ]
