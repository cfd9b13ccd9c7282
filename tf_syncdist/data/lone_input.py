"""Lets a single worker read its input in an order that a checkpoint can reproduce.

It is the order that a job of several workers has, so either can resume the other's checkpoint.
"""

import functools
from collections.abc import Callable, Sequence

import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.elements import map_elements
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.input_plan import (
    FitInput,
    InputStart,
    Reading,
)
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.data.passes import Passes
from tf_syncdist.data.seeker import Seeker
from tf_syncdist.tf_internals.devices import are_gpus


def lone_input(
    dataset: tf.data.Dataset,
    order: InputOrder,
    fit: FitInput | None,
    start: InputStart,
    count_steps: Callable[[], int],
    devices: Sequence[str],
) -> WorkerDataset:
    """Returns a single-worker job's training input, which can resume at the position `start`.

    The arguments are those of `ReplicaInput`.
    """
    array_batches = fit.array_batches if fit else None
    batches = int(dataset.cardinality()) if array_batches is None else array_batches
    dataset = sharding.in_order(dataset if array_batches is None else dataset.repeat())
    spare_iterators = fit.spare_iterators(batches) if fit else 0
    reads_single_steps = fit is not None and fit.reads_single_steps
    steps = dataset
    if fit is not None and len(devices) > 1:
        # `fit` weights each device by its share of the batch.
        steps = map_elements(dataset, lambda batch: rows.part(batch, 0, 1, number=0))
    split = functools.partial(rows.split, devices=len(devices), min_rows=int(fit is not None))
    pipeline = OrderedPipeline(order, dataset, spare_iterators)
    passes, repeats = Passes(pipeline, count_steps), array_batches is not None
    rules = Rules(dataset, pipeline.randomness, defers_python=order.may_divide_python)
    return WorkerDataset(
        split(steps),
        Reading(
            array_batches,
            counts_steps=not reads_single_steps,
            is_for_fit=reads_single_steps,
            prefetch_devices=tuple(devices) if reads_single_steps and are_gpus(devices) else (),
        ),
        passes=passes,
        seeker=Seeker(start, fit, batches, repeats, rules, passes, steps, split),
    )
