"""Keeps a part that other shares have enlarged from ending the job for lack of memory."""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.balancing.proportions import Shares, fractions
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# On a GPU, the autotuning of XLA and cuDNN reports a failed allocation as one of these.
_MAYBE_MEMORY = (tf.errors.InternalError, tf.errors.UnknownError, tf.errors.NotFoundError)


class MemoryGuard:
    """Computes a part that does not fit in several passes, each of a size that has worked.

    The passes add up to the worker's whole contribution, so it needs no agreement for that. All
    sizes are those of one device.

    Args:
        worker: This worker.
        usual: The shares that the user has chosen the batch size for.

    Attributes:
        batch_size: The size of the largest global batch so far.
        max_fraction: The largest fraction of a batch that has worked, if a larger one has failed.
    """

    def __init__(self, worker: Worker, usual: Shares) -> None:
        self.max_fraction, self.batch_size = 0.0, 0
        self._worker = worker
        self._usual_fraction = self._fraction(usual)
        # The fraction of a full batch for each enlarged size that has worked.
        self._worked: dict[int, float] = {}
        self._failed_size, self._safe_size = math.inf, 0

    def take_step(self, step: Callable[[Any], Any], part: Any, fraction: float | None) -> Any:
        """Calls `step` with a part, or with each piece of it. By default, it is this worker's."""
        if not isinstance(part, Part):
            return step(part)
        extent = getattr(part.extent, "values", [part.extent])[0].shape[0]
        self.batch_size = max(self.batch_size, extent)
        controller = self._worker.controller
        if fraction is None:
            fraction = self._fraction(self._worker.session.worker_shares)
        if fraction <= self._usual_fraction:
            return step(part)
        size, number = _size(part), controller.run
        passes = controller.repeats.passes
        allows_passes = passes.are_possible
        if size < self._failed_size:
            is_untried = size > max(self._worked, default=0)
            # Only a new size is likely to fail, and a copy in each step would cost time.
            with passes.saving_all() if is_untried else contextlib.nullcontext():
                try:
                    logs = step(part)
                except tf.errors.OpError as error:
                    allows_passes = self._prepare_passes(error, part, number, is_untried)
                else:
                    if controller.step.computes and extent == self.batch_size:
                        self._worked[size] = fraction
                    return logs
        pieces = _split(part, math.ceil(size / self._safe_size))
        steps = [functools.partial(step, piece) for piece in pieces]
        return passes.take(steps, fraction) if allows_passes else passes.refuse(steps[0])

    def _fraction(self, shares: Shares) -> float:
        role = self._worker.role
        return fractions(shares, role.num_workers)[role.task_index]

    def _prepare_passes(
        self, error: tf.errors.OpError, part: Part, number: int, is_untried: bool
    ) -> bool:
        """Undoes a step that has run out of memory, and returns whether passes can continue it."""
        controller, size = self._worker.controller, _size(part)
        usual_size = math.ceil(self.batch_size * self._usual_fraction / len(_on_devices(part)))
        is_certain = isinstance(error, tf.errors.ResourceExhaustedError)
        is_likely = is_untried and isinstance(error, _MAYBE_MEMORY) and controller.error is None
        if not (is_certain or is_likely) or size <= usual_size:
            raise error
        passes = controller.repeats.passes
        if not passes.retry(number):
            if not is_certain:
                raise error
            passes.give_up()
        smaller = [(each, fraction) for each, fraction in self._worked.items() if each < size]
        self._failed_size = size
        self._safe_size, self.max_fraction = max([(usual_size, self._usual_fraction), *smaller])
        remedy = (
            f"now computes such a part in passes of at most {self._safe_size}. That affects only "
            "the speed, and the statistics of local batch normalization"
            if passes.are_possible
            else "its step cannot be divided into passes. The workers compute such a batch with "
            "their usual shares, so they wait for any absent one"
        )
        index = self._worker.role.task_index
        say(f"worker {index} has run out of memory with {size} examples per device, and {remedy}")
        return passes.are_possible


def _on_devices(part: Part) -> list[Part]:
    count = len(getattr(part.share, "values", [None]))
    return [variable_adapter.select_replica(device, part) for device in range(count)]


def _size(part: Part) -> int:
    """Returns the largest number of examples on one device."""
    return max(rows.size_of_arrays(own.batch) or 0 for own in _on_devices(part))


def _split(part: Part, count: int) -> list[Part]:
    def piece(own: Part, index: int) -> Part:
        found = rows.part(own.batch, index, count, own.number)
        return own._replace(batch=found.batch, share=own.share * found.share)

    with tf.device("/CPU:0"):
        pieces = [[piece(own, index) for own in _on_devices(part)] for index in range(count)]
    return [each[0] if len(each) == 1 else variable_adapter.per_replica(each) for each in pieces]
