"""Reads the first batch of a dataset before training, without changing what training reads."""

import itertools
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches.elements import no_autograph, python_int
from tf_syncdist.data.iterators import continued
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.tf_internals.datasets import lifetime, nodes, private_caches


def read_first(
    dataset: tf.data.Dataset, order: InputOrder | None = None
) -> tuple[Any, tf.data.Dataset]:
    """Peeks at the first batch; returns it and a dataset that still yields all batches.

    Dropping an iterator after one batch can lose data: what a generator has yielded is gone, and
    TensorFlow may take a partly filled `cache()` for complete. So in such pipelines the first pass
    continues with the iterator that has read the batch.

    Args:
        dataset: The batches.
        order: The order of the workers' input, if the dataset is a training input.

    Returns:
        The batch, or `None` if there is none; and a dataset with the same elements as `dataset`.
    """
    if sharding.is_per_worker(dataset):
        # Auto-sharding has to find the files, which the construction below would hide.
        return next(lifetime.iterate(dataset.take(1)), None), dataset
    ordered = sharding.in_order(dataset)
    first_pass = ordered if order is None else OrderedPipeline(order, ordered).for_pass(ordered, 0)
    iterator = lifetime.iterate(first_pass)
    first = next(iterator, None)
    if first is None or (order is not None and _is_repeatable(dataset)):
        return first, dataset
    passes = itertools.count()

    def choices(_: tf.Tensor) -> tf.data.Dataset:
        is_later = python_int(lambda: np.int64(next(passes) > 0))
        return tf.data.Dataset.from_tensors(is_later).repeat()

    remaining = nodes.keep_alive(continued(first, iterator), first_pass)
    both = sharding.choose(
        [remaining, ordered], tf.data.Dataset.range(1).flat_map(no_autograph(choices))
    )
    count = int(dataset.cardinality())
    if count != tf.data.UNKNOWN_CARDINALITY:
        both = both.apply(tf.data.experimental.assert_cardinality(count))
    return first, both


def first_without_caches(dataset: tf.data.Dataset, order: InputOrder) -> Any:
    """Returns a batch of a pipeline that can be read again, or `None`, and fills no cache."""
    ordered = sharding.in_order(dataset)
    uncached = private_caches.without_caches(ordered)
    return next(lifetime.iterate(OrderedPipeline(order, ordered).for_pass(uncached, 0)), None)


def _is_repeatable(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset can be read in part without affecting later passes."""
    return not any(
        nodes.kind(node) in nodes.CACHES
        or any(f.python_calls or f.variables or f.reads_iterator for f in nodes.functions(node))
        for node in nodes.walk(dataset)
    )
