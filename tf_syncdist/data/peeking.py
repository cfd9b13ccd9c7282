"""Reads the first batch of a dataset before training, without changing what training reads."""

import itertools
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches.elements import no_autograph, python_int
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.iterators import continued
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.data.seeking.pipeline_facts import PipelineFacts, can_be_restarted
from tf_syncdist.tf_internals import input_adapter, subgraphs
from tf_syncdist.tf_internals.datasets import lifetime, nodes, private_caches
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction
from tf_syncdist.tf_internals.known_code.reachable import reachable


def read_first(
    dataset: tf.data.Dataset, order: InputOrder | None = None, whole_batches: bool = False
) -> tuple[Any, tf.data.Dataset]:
    """Peeks at the first batch; returns it and a dataset that still yields all batches.

    Where the effects of reading can be undone, the result is the same dataset, which can be divided
    and resumed as usual. If the pipeline has other Python code or state, reading may permanently
    consume an element, so the first pass continues with the iterator that has read the batch.

    Args:
        dataset: The batches.
        order: The order of the workers' input, if the dataset is a training input.
        whole_batches: Whether each worker will run the pipeline's code on its own part only.

    Returns:
        The batch, or `None` if there is none; and a dataset with the same elements as `dataset`.
    """
    if sharding.is_per_worker(dataset):
        # Auto-sharding has to find the files, which `_read_and_continue` would hide.
        return next(lifetime.iterate(dataset.take(1)), None), dataset
    ordered = sharding.in_order(dataset)
    if order is None:
        return _read_and_continue(ordered, ordered, None)
    pipeline = OrderedPipeline(order, ordered)
    facts = PipelineFacts(Rules(ordered, pipeline.randomness, order.may_divide_python))
    others = (node for node in nodes.walk(ordered) if not facts.is_independent(node))
    can_undo = all(_can_be_undone(one) for node in others for one in nodes.functions(node))
    if can_undo or (whole_batches and can_be_restarted(dataset)):
        return _read_and_undo(ordered, pipeline), dataset
    return _read_and_continue(ordered, pipeline.for_pass(ordered, 0), order)


def first_without_caches(dataset: tf.data.Dataset, order: InputOrder) -> Any:
    """Returns a batch of a pipeline that can be read again, or `None`, and fills no cache."""
    ordered = sharding.in_order(dataset)
    uncached = private_caches.without_caches(ordered)
    return next(lifetime.iterate(OrderedPipeline(order, ordered).for_pass(uncached, 0)), None)


def _can_be_undone(function: DatasetFunction) -> bool:
    has_other_variables = len(function.variables) > len(function.generator_states)
    has_other_calls = not all(map(_generator_states_of, function.python_calls))
    return not (has_other_variables or has_other_calls or function.reads_iterator)


def _generator_states_of(call: tf.Operation) -> list[Any]:
    """Returns the state behind `Dataset.from_generator`, if a Python call belongs to one."""
    return list(filter(input_adapter.generator_in, reachable(subgraphs.python_function(call))))


def generator_states(dataset: tf.data.Dataset) -> list[Any]:
    """Returns the state behind each `Dataset.from_generator` in a pipeline."""
    functions = (function for node in nodes.walk(dataset) for function in nodes.functions(node))
    calls = (call for one in functions if one.runs_generator for call in one.python_calls)
    return [*{id(state): state for call in calls for state in _generator_states_of(call)}.values()]


def _read_and_undo(dataset: tf.data.Dataset, pipeline: OrderedPipeline) -> Any:
    """Returns the first batch or `None`. It fills no cache, and advances no random generator."""
    functions = [function for node in nodes.walk(dataset) for function in nodes.functions(node)]
    seeds = [(state, state.numpy()) for one in functions for state in one.generator_states]
    first_pass = pipeline.for_pass(private_caches.without_caches(dataset), 0)
    with pipeline.order.lookahead.recording(generator_states(dataset)):
        # Threads that read ahead would draw more random numbers on some workers than on others.
        first = next(lifetime.iterate(_without_prefetching(first_pass)), None)
        lifetime.wait_until_freed()
    for state, value in seeds:
        state.assign(value)
    return first


def _without_prefetching(dataset: tf.data.Dataset) -> tf.data.Dataset:
    copies: dict[int, tf.data.Dataset] = {}
    for node in nodes.walk(dataset):
        if nodes.kind(node) == "Prefetch":
            copies[id(node)] = nodes.replace(nodes.inputs(node)[0], copies)
    options = tf.data.Options()
    options.autotune.enabled = False
    return nodes.replace(dataset, copies).with_options(options)


def _read_and_continue(
    dataset: tf.data.Dataset, first_pass: tf.data.Dataset, order: InputOrder | None
) -> tuple[Any, tf.data.Dataset]:
    iterator = lifetime.iterate(first_pass)
    first = next(iterator, None)
    if first is None:
        return first, dataset
    passes = itertools.count()

    def is_later() -> np.int64:
        # A resumed or restarted worker may open a later pass first, which has another order.
        return np.int64(next(passes) > 0 or bool(order and order.open_pass))

    def choices(_: tf.Tensor) -> tf.data.Dataset:
        return tf.data.Dataset.from_tensors(python_int(is_later)).repeat()

    remaining = nodes.keep_alive(continued(first, iterator), first_pass)
    both = sharding.choose(
        [remaining, dataset], tf.data.Dataset.range(1).flat_map(no_autograph(choices))
    )
    count = int(dataset.cardinality())
    if count != tf.data.UNKNOWN_CARDINALITY:
        both = both.apply(tf.data.experimental.assert_cardinality(count))
    return first, both
