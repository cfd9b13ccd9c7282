"""The input of the strategies that mix models, in which each learner takes whole batches."""

from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.division.divider import DivisionRequest, divide
from tf_syncdist.data.job_inputs import OpenInput
from tf_syncdist.data.passes import Passes
from tf_syncdist.tf_internals import input_adapter


class LearnerBatches(NamedTuple):
    """The batches of one worker's learners.

    Attributes:
        dataset: The batches; without end if their number is known.
        size: Their size, if one element holds the stacked batches of all learners.
        steps: The number of steps in an epoch; `None` if it is unknown or endless.
        ends: Whether `dataset` ends, so that workers have to agree on the last step.
        batches_per_step: The number of the program's batches in one step of all workers.
        passes: Puts each pass into the common order; `None` in a single process.
    """

    dataset: tf.data.Dataset
    size: int | None
    steps: int | None
    ends: bool
    batches_per_step: int
    passes: Passes | None


def learner_batches(
    dataset: tf.data.Dataset,
    learners: int,
    opened: OpenInput | None = None,
    num_workers: int = 1,
    *,
    is_checked: bool = True,
    batches: int | None = None,
    batch_size: int | None = None,
) -> LearnerBatches:
    """Assigns whole batches to the workers round-robin; a step takes one for each learner.

    With k learners in the job, an epoch of B batches has B / k steps, rounded up. Learners that get
    no batch in the last step continue with the next pass. Where batches are stacked, a smaller last
    batch is filled up from the next pass as well. The dataset's auto-shard policy is honoured.

    Args:
        dataset: The program's batches.
        learners: The number of learners on this worker.
        opened: The dataset as an input of the job; `None` in a single process.
        num_workers: The number of workers.
        is_checked: Whether the workers' batches are compared, which rules out checkpointing an
            iterator.
        batches: The number of batches, if the dataset does not know it.
        batch_size: Their size, if the dataset does not know it.
    """
    count = int(dataset.cardinality()) if batches is None else batches
    if batch_size is None and learners > 1:
        batch_size = input_adapter.static_batch_size(dataset)
    ends = count == tf.data.UNKNOWN_CARDINALITY
    per_step = learners * (1 if sharding.is_unsharded(dataset) else num_workers)
    passes = None
    if opened is None:
        dataset = dataset.repeat() if count >= 0 else dataset
    else:
        assignment = Assignment(1, opened.pipeline.order.worker, num_workers)
        if sharding.is_per_worker(dataset):
            dataset = sharding.own_shard(opened.rules.dataset, assignment)
            dataset = dataset.repeat() if count >= 0 else dataset
            dataset = opened.check.of_own_batches(dataset) if is_checked else dataset
        else:
            probe = opened.check if is_checked else None
            request = DivisionRequest(assignment, opened.streams, repeats=count >= 0, probe=probe)
            dataset = divide(opened.rules, request).dataset
        passes = opened.passes(can_checkpoint=not (is_checked or ends))
    size = None
    if learners > 1 and batch_size and not ends and _can_stack(dataset.element_spec, batch_size):
        # One element for each step is faster to read than one for each learner.
        size = batch_size
        dataset = dataset.rebatch(learners * size, drop_remainder=True)
    dataset = dataset.prefetch(2 if size else 2 * learners)
    steps = -(-count // per_step) if count >= 0 else None
    return LearnerBatches(dataset, size, steps, ends, per_step, passes)


def _can_stack(spec: Any, size: int) -> bool:
    return all(
        isinstance(leaf, tf.TensorSpec)
        and leaf.shape.rank
        and leaf.shape[0] in (None, size)
        and leaf.shape[1:].is_fully_defined()
        for leaf in tf.nest.flatten(spec)
    )
