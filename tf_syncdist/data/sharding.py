"""Chooses how a training input is distributed, according to its auto-shard policy.

Every batch of the program's dataset is a global batch. By default it is sliced into N pieces, and
the pieces of consecutive batches are assigned to the N + b workers round-robin; b is the number of
backup workers. With the policies OFF, FILE and HINT, each worker has batches of its own instead.
"""

import dataclasses
import logging
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.elements import (
    map_elements,
    no_autograph,
    reporting,
)
from tf_syncdist.data.batches.ratios import with_ratio
from tf_syncdist.data.division import divider
from tf_syncdist.data.division.divider import Divided, DivisionRequest
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.tf_internals import input_adapter, variable_adapter
from tf_syncdist.tf_internals.datasets import nodes

_Policy = tf.data.experimental.AutoShardPolicy
_UNKNOWN = tf.data.UNKNOWN_CARDINALITY


def is_per_worker(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset's auto-shard policy gives each worker batches of its own."""
    return _policy(dataset) in (_Policy.OFF, _Policy.FILE, _Policy.HINT)


def is_unsharded(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset's auto-shard policy lets each worker read all of it."""
    return _policy(dataset) is _Policy.OFF


def _policy(dataset: tf.data.Dataset) -> tf.data.experimental.AutoShardPolicy:
    return dataset.options().experimental_distribute.auto_shard_policy


def in_order(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns `dataset` with deterministic order forced, unless each worker reads its own data.

    This overrides `Options.deterministic = False` in the user's script.
    """
    if is_per_worker(dataset):
        return dataset
    options = tf.data.Options()
    options.deterministic = True
    # TensorFlow would log the harmless override again for every copy of the pipeline.
    logging.getLogger("absl").addFilter(_is_not_order_override)
    return dataset.with_options(options)


def _is_not_order_override(record: logging.LogRecord) -> bool:
    is_override = str(record.msg).startswith("Changing the value of option")
    return not (is_override and record.args == ("deterministic", False, True))


def pieces_of_batches(rules: Rules, request: DivisionRequest) -> Divided:
    """Returns a dataset with this worker's part of a global batch for each step.

    The result has as many elements as `rules.dataset`, or no end if `request.repeats`. An input of
    unknown length cannot be repeated, so with backup workers it has fewer steps than batches.

    Args:
        rules: The pipeline, and what may be deferred in it.
        request: What this worker needs.
    """
    dataset, assignment = rules.dataset, request.assignment
    count = int(dataset.cardinality())
    if assignment.parts > 1:
        rows.check_static_rows(input_adapter.zipped(dataset))
    if is_per_worker(dataset):
        # An elastic job, in which each worker slices its whole batches itself.
        own = own_shard(dataset, assignment)
        return Divided(own.repeat() if request.repeats else own)
    repeats = count != _UNKNOWN and (request.repeats or assignment.skips_batches)
    own = divider.divide(rules, dataclasses.replace(request, repeats=repeats))
    if repeats and count >= 0 and not request.repeats:
        return own.then(lambda parts: parts.take(count))
    return own


def own_shard(dataset: tf.data.Dataset, assignment: Assignment) -> tf.data.Dataset:
    """Returns the batches that the auto-shard policy OFF, FILE or HINT gives this worker."""
    if is_unsharded(dataset):
        return dataset
    return input_adapter.shard_by_files(dataset, assignment.num_workers, assignment.worker)


def as_per_worker(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Marks the result of a dataset function as this worker's own data."""
    if is_unsharded(dataset):
        return dataset
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = _Policy.OFF
    return dataset.with_options(options)


def reporting_size_changes(dataset: tf.data.Dataset, report: Callable[[], None]) -> tf.data.Dataset:
    """Returns the same batches, and calls `report` once per pass if their size changes."""
    spec = next(filter(rows.has_batch_axis, tf.nest.flatten(dataset.element_spec)), None)
    if spec is None or spec.shape.rank is None or spec.shape[0] is not None:
        return dataset

    def compare(state: tuple[tf.Tensor, tf.Tensor], batch: Any) -> tuple:
        previous_size, was_reported = state
        size = rows.batch_size(batch)
        reports = (previous_size >= 0) & tf.not_equal(size, previous_size) & ~was_reported
        return (size, was_reported | reports), reporting(batch, reports, report)

    return dataset.scan((tf.constant(-1, tf.int64), False), no_autograph(compare))


def choose(datasets: Sequence[tf.data.Dataset], choices: tf.data.Dataset) -> tf.data.Dataset:
    """Like `Dataset.choose_from_datasets`, but keeps `choices` from being garbage-collected.

    TensorFlow 2.22 frees a Python function together with its dataset, and the result refers to
    `datasets` but not to `choices`.
    """
    return nodes.keep_alive(tf.data.Dataset.choose_from_datasets(datasets, choices), choices)


def without_optionals(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Replaces the empty `Optional`s that Keras makes of a generator's `None`s by `None`.

    Keras treats them as `None`, but does not find them inside per-replica values.
    """
    spec, nothing = dataset.element_spec, tf.OptionalSpec(None)
    if all(leaf != nothing for leaf in tf.nest.flatten(spec)):
        return dataset

    def without(batch: Any) -> Any:
        return tf.nest.map_structure(lambda v, leaf: None if leaf == nothing else v, batch, spec)

    return map_elements(dataset, without)


def unchanged(batch: Any) -> Any:
    return batch


def emptied(batch: Any) -> Any:
    """Returns what `tf.distribute` gives a replica without examples in a custom loop."""
    zero = tf.constant(0, tf.int64)

    def empty(leaf: Any) -> Any:
        if isinstance(leaf, tf.distribute.DistributedValues):
            return variable_adapter.per_replica(list(map(empty, leaf.values)))
        return rows.between(leaf, zero, zero)

    return tf.nest.map_structure(empty, batch)


def group(
    dataset: tf.data.Dataset, devices: int, pad: Callable[[Any], Any] = unchanged
) -> tf.data.Dataset:
    """Groups consecutive batches into per-replica values.

    Args:
        dataset: The batches.
        devices: The size of a group.
        pad: Turns a batch of an incomplete last group into the batch of a remaining device.
    """
    if devices == 1:
        return dataset
    spec, count = dataset.element_spec, int(dataset.cardinality())
    may_be_incomplete = count == _UNKNOWN or (count > 0 and count % devices > 0)
    # `window` cannot hold `None`.
    is_present = [not nodes.has_none(leaf) for leaf in tf.nest.flatten(spec)]

    def present_leaves(batch: Any) -> tuple:
        return tuple(leaf for leaf in tf.nest.flatten(batch) if leaf is not None)

    def join(*batches: tuple) -> Any:
        columns = zip(*batches, strict=True)
        leaves = [
            variable_adapter.per_replica(next(columns)) if each else None for each in is_present
        ]
        return tf.nest.pack_sequence_as(spec, leaves)

    def padded(*leaves: Any) -> tuple:
        remaining = iter(leaves)
        flat = [next(remaining) if each else None for each in is_present]
        return present_leaves(pad(tf.nest.pack_sequence_as(spec, flat)))

    def grouped(*windows: tf.data.Dataset) -> tf.data.Dataset:
        batches = tf.data.Dataset.zip(windows)
        if may_be_incomplete:
            batches = batches.concatenate(batches.map(no_autograph(padded)).repeat())
        singles = tuple(batches.skip(i).take(1) for i in range(devices))
        return tf.data.Dataset.zip(singles).map(no_autograph(join))

    windows = map_elements(dataset, present_leaves).window(devices)
    groups = with_ratio(windows.flat_map(no_autograph(grouped)), 1, 1)
    if count < 0:
        return groups
    return groups.apply(tf.data.experimental.assert_cardinality(-(-count // devices)))
