"""Gives each step of `fit` this worker's rows for the shares of that step.

The pipeline reads ahead by an unknown number of batches, so it cannot wait for the shares of their
steps. It prepares the rows for the shares that it expects, and passes on the raw examples of the
whole batch. If a step has other shares, or must be repeated, its rows are prepared from those.
"""

import functools
from collections.abc import Callable
from typing import Any, Protocol

import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.division.divider import Recipe
from tf_syncdist.data.shares.shares import Shares
from tf_syncdist.tf_internals import variable_adapter


class ShareSource(Protocol):
    """Knows the shares of a worker's steps."""

    def begin_step(self) -> Shares | None:
        """Returns the shares of the next step; `None` if that step needs no input."""

    def expected(self) -> Shares | None:
        """The same for the steps whose input is being prepared now, as far as they are known."""


class StepRows:
    """Selects this worker's rows of an input whose pipeline always expects the same shares.

    Args:
        recipe: Prepares other rows from `Part.raw`.
        assignment: This worker's index, the number of workers, and those shares.
        devices: The number of this worker's devices.

    Attributes:
        source: Must be set before the first step.
        part_for: Returns a worker's part of the latest batch, given any shares; for `None`, a part
            without examples.
    """

    source: ShareSource
    part_for: Callable[[Shares, int | None], Part]

    def __init__(self, recipe: Recipe, assignment: Assignment, devices: int) -> None:
        self._recipe, self._assignment, self._devices = recipe, assignment, devices
        self._expected = self._portion(assignment.shares)

    def select(self, element: Any) -> Part:
        """Returns this worker's part of the next step, given the pipeline's element for it."""
        part, shares = element._replace(raw=None), self.source.begin_step()
        self.part_for = functools.partial(self._part_for, part, element.raw, self._expected)
        return part if shares is None else self.part_for(shares, self._assignment.worker)

    def _part_for(
        self, part: Part, raw: tf.Tensor, prepared: list[int], shares: Shares, owner: int | None
    ) -> Part:
        portion = self._portion(None if owner is None else shares, owner)
        if portion == prepared:
            return part
        with tf.device("/CPU:0"):
            if portion[1]:
                number = variable_adapter.select_replica(0, part.number)
                return self._prepare_again(raw, number, tf.constant(portion, tf.int64))
            # Another size would need a trace of its own.
            zeros = [tf.zeros(())] * self._devices
        share = zeros[0] if self._devices == 1 else variable_adapter.per_replica(zeros)
        return part._replace(share=share)

    def _portion(self, shares: Shares | None, owner: int | None = None) -> list[int]:
        """Returns the sum of the shares before a worker's, its own, and the sum of all."""
        worker = self._assignment.worker if owner is None else owner
        if shares is None or (shares and not shares[worker]):
            return [0, 0, 1]
        shares = shares or (1,) * self._assignment.num_workers
        return [sum(shares[:worker]), shares[worker], sum(shares)]

    @functools.cached_property
    def _prepare_again(self) -> Callable[..., Part]:
        def prepare(raw: tf.Tensor, number: tf.Tensor, portion: tf.Tensor) -> Any:
            part = self._recipe(raw, number, portion)
            return part if self._devices == 1 else rows.for_devices(part, self._devices)

        numbers = [tf.TensorSpec(shape, tf.int64) for shape in ([], [3])]
        signature = [tf.TensorSpec([], tf.variant), *numbers]
        function: Callable[..., Part] = tf.function(prepare, signature, autograph=False)
        return function
