"""Assembles the input of a worker that has its own data, by a dataset function or a policy."""

import dataclasses
from typing import Any

import tensorflow as tf

from tf_syncdist.data import input_warnings, peeking, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.elements import map_elements
from tf_syncdist.data.input_plan import UNKNOWN_LENGTH, FitInput, InputPlan
from tf_syncdist.data.job_inputs import JobInputs, OpenInput
from tf_syncdist.data.sources.batch_pieces import BatchSplitter
from tf_syncdist.tf_internals import input_adapter


@dataclasses.dataclass(frozen=True)
class PerWorkerInput:
    """One input whose plan has `Division.OWN_BATCHES`.

    Attributes:
        opened: The script's batches.
        plan: The decisions about this input.
        fit: How `fit` reads it; `None` in a custom loop.
        job: The worker's inputs.
        assignment: This worker's index, and the numbers of workers and pieces.
        devices: The number of this worker's devices.
    """

    opened: OpenInput
    plan: InputPlan
    fit: FitInput | None
    job: JobInputs
    assignment: Assignment
    devices: int

    # The script has divided its data, so its Python code keeps its own random numbers.
    divides_python = False

    def pieces(self) -> tf.data.Dataset:
        """Returns one element for each step. Those of a dataset function are per-replica values."""
        plan, has_length = self.plan, self.plan.batches != UNKNOWN_LENGTH
        batches = sharding.own_shard(self.opened.rules.dataset, self.assignment)
        # Workers' shards may differ in length, but an epoch then has the announced number of steps.
        batches = batches.repeat() if has_length and plan.batches >= 0 else batches
        if self.fit is not None:
            # A custom loop may read the dataset only to evaluate; see `loop_batches.py`.
            batches = self.opened.check.of_own_batches(batches)
        if self.fit is not None and self.fit.has_replica_batches:
            return self._grouped(batches)
        if self.assignment.parts > 1:
            rows.check_static_rows(input_adapter.zipped(self.opened.rules.dataset))
        pieces = self._splitter.split(batches)
        return pieces.take(plan.batches) if plan.batches >= 0 and not plan.repeats else pieces

    @property
    def _splitter(self) -> BatchSplitter:
        agrees = self.plan.agrees_on_sizes
        return BatchSplitter(
            self.assignment.parts,
            with_sizes=agrees,
            on_padding=self.job.warn_of_padding,
            omits_empty=agrees,
        )

    def _grouped(self, batches: tf.data.Dataset) -> tf.data.Dataset:
        if not self.plan.agrees_on_sizes:
            batches = sharding.reporting_size_changes(batches, self.job.warn_of_unweighted_batches)
            return sharding.group(batches, self.devices)
        replicas = self.assignment.parts * self.devices

        def with_size(batch: Any) -> rows.Part:
            size = _count_examples(batch)
            return rows.Part(batch, tf.cast(size, tf.float32), 0, rows.extent_of(size * replicas))

        def without_examples(part: rows.Part) -> rows.Part:
            return part._replace(share=tf.zeros_like(part.share))

        return sharding.group(map_elements(batches, with_size), self.devices, without_examples)

    def any_piece(self) -> rows.Part:
        """Returns a valid piece, for a worker that has resumed or rejoined after its last one."""
        assert self.fit is not None
        batch = peeking.first_without_caches(self.opened.rules.dataset, self.opened.pipeline.order)
        if batch is None:
            raise ValueError(input_warnings.no_own_batches(self.assignment.worker))
        single = tf.data.Dataset.from_tensors(batch)
        if self.fit.has_replica_batches:
            return next(iter(self._grouped(single)))
        return next(iter(rows.split(self._splitter.split(single), self.devices)))


def _count_examples(batch: Any) -> tf.Tensor:
    """Prefers the rows of the labels, because the inputs may have one for each node of a graph."""
    labels = batch[1:2] if isinstance(batch, tuple) else ()
    leaves = filter(rows.has_batch_axis, tf.nest.flatten([labels, batch]))
    return next(map(rows.row_count, leaves), tf.constant(1, tf.int64))
