"""Accesses Keras' private epoch iterators, which Keras does not expose to a strategy."""

import contextlib
import copy
import itertools
import sys
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import overriding, variable_adapter

# Stands in for the strategy of an epoch iterator, which uses only this method.
_UNDISTRIBUTED = types.SimpleNamespace(experimental_distribute_dataset=lambda dataset: dataset)
# The attribute in which an epoch iterator waits for `add_missed_steps`.
_MISSED_STEPS = "_tf_syncdist_missed_steps"


class CountedBatches:
    """Wraps a Keras data adapter, and overrides its number of batches per epoch."""

    def __init__(self, data_adapter: Any, num_batches: int | None) -> None:
        self._adapter = data_adapter
        self.num_batches = num_batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)


def is_validation(arguments: dict[str, Any]) -> bool:
    """Returns whether `fit` has called `evaluate`, from a private argument (Keras 3.12 to 3.16)."""
    return bool(arguments.get("kwargs", {}).get("_use_cached_eval_dataset"))


def validation_batches(model: keras.Model) -> int | None:
    """Returns how many batches the validation of a fit has, if that is known."""
    batches = model._eval_epoch_iterator
    if not batches.steps_per_epoch:
        return batches.num_batches
    # Keras completes the last execution, even if that exceeds `validation_steps`.
    return -(-batches.steps_per_epoch // batches.steps_per_execution) * batches.steps_per_execution


# Older releases read a batch in the step's graph. At the end of the input, that graph still adds a
# static batch size to the count of the loss, which makes the loss of every shard too small.
_MAY_READ_IN_STEP = tuple(map(int, keras.__version__.split(".")[:2])) < (3, 16)


class _ReadEagerly:
    """Makes Keras read each batch before the step. `OutOfRangeError` ends the iteration."""

    def __init__(self, dataset: Any) -> None:
        self._dataset, self.element_spec = dataset, dataset.element_spec

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._dataset)
        while True:
            yield batches.get_next()


@contextlib.contextmanager
def validating(model: keras.Model, dataset: Any) -> Iterator[Any]:
    """Lets `evaluate`, called by `fit`, read another dataset to its end; yields Keras' iterator.

    `fit` makes that iterator once, and there is no public way to give `evaluate` another one.
    """
    batches = model._eval_epoch_iterator
    is_stock = type(model).make_test_function is keras.Model.make_test_function
    if _MAY_READ_IN_STEP and is_stock and model.steps_per_execution == 1:
        dataset = _ReadEagerly(dataset)
    as_unknown = {
        "_distributed_dataset": dataset,
        "data_adapter": CountedBatches(batches.data_adapter, None),
        "steps_per_epoch": None,
        "_num_batches": None,
        # Keras 3.12 would warn that the input ran out of data.
        "_interrupted_warning": lambda: None,
    }
    with overriding.changed(batches, as_unknown):
        yield batches


def validating_with(model: keras.Model, dataset: Any) -> contextlib.AbstractContextManager:
    """Lets `evaluate`, called by `fit`, read another dataset of the same length."""
    return overriding.changed(model._eval_epoch_iterator, {"_distributed_dataset": dataset})


def replica_spec(iterator: Any) -> Any:
    """Returns the per-replica element spec of a Keras iterator, with `None` for absent values."""

    def single(leaf: Any) -> Any:
        if isinstance(leaf, variable_adapter.PerReplicaSpec):
            leaf = leaf._value_specs[0]
        return leaf if hasattr(leaf, "shape") else None

    return tf.nest.map_structure(single, iterator._distributed_dataset.element_spec)


def initial_epoch(model: keras.Model) -> int:
    return getattr(model, "_initial_epoch", None) or 0


def set_initial_epoch(model: Any, epoch: int | None) -> None:
    """Overrides the first epoch of the `fit` that is starting; `None` removes the override.

    Keras keeps the value for later `fit` calls. It reads the private attribute after
    `on_train_begin`, as its own BackupAndRestore requires; a callback has no public way to set it.
    """
    if isinstance(model, keras.Model):
        model._initial_epoch = epoch
    else:
        # Legacy Keras reads the initial epoch and step from the state of its own BackupAndRestore.
        begin = types.SimpleNamespace(
            maybe_load_initial_counters_from_ckpt=lambda *_, **__: (epoch, 0)
        )
        model._training_state = None if epoch is None else begin


def start_at_step(iterator: Any, step: int) -> None:
    """Makes Keras' next epoch leave out its first steps; the dataset has to skip their batches.

    Keras has `initial_epoch`, but nothing like it for steps.
    """

    def remaining_steps() -> Iterator:
        del iterator._enumerate_iterator
        return itertools.dropwhile(lambda item: item[0] < step, iterator._enumerate_iterator())

    iterator._enumerate_iterator = remaining_steps


def count_missed_epochs(iterator: Any, epochs: int) -> None:
    """Advances the number that Keras passes to a torch sampler's `set_epoch` in each epoch."""
    for _ in range(epochs):
        iterator.data_adapter.on_epoch_end()


def read_until_told(iterator: Any) -> Callable[[], None]:
    """Lets Keras' next epoch ignore the dataset's length.

    Returns:
        A function that ends the epoch after the current step. An exhausted iterator ends it too,
        but only after callbacks have begun another step.
    """
    batches: Any = weakref.proxy(iterator)
    batches._num_batches = sys.maxsize
    # Keras 3.12 would warn that the input ran out of data.
    batches._interrupted_warning = lambda: None
    return lambda: setattr(batches, "_num_batches", batches._steps_seen)


def continue_count(iterator: Any, steps: int) -> None:
    """Lets Keras continue with the count of a pass's steps that another process has made."""
    if steps and iterator._num_batches is None:
        iterator._num_batches = steps


def add_missed_steps(iterator: Any) -> None:
    """Adds the steps before the start of a new iterator to Keras' count of the current pass.

    Keras starts that count at zero, and takes it as the length of all passes when the input ends.
    Call it after the first `on_train_batch_begin` of an iterator.
    """
    iterator._steps_seen += vars(iterator).pop(_MISSED_STEPS, 0)


def count_of_ended_pass(iterator: Any) -> int:
    """Returns Keras' count of a pass's steps if the last epoch has ended a pass; otherwise 0."""
    # Keras drops an exhausted iterator, and replaces one that has reached the count.
    has_ended = iterator._current_iterator is None or not iterator._steps_seen
    is_counted = iterator.data_adapter.num_batches is None and iterator._num_batches != sys.maxsize
    return (iterator._num_batches or 0) if has_ended and is_counted else 0


def dataset_of(iterator: Any) -> Any:
    """Returns the distributed dataset that a Keras iterator reads."""
    return iterator._distributed_dataset


def read_grain(iterator: Any, data: Any) -> tf.data.Dataset:
    """Converts Grain input of the same structure as Keras has converted the input of `fit`."""
    converter = copy.copy(iterator.data_adapter)
    converter._dataset = data
    return converter.get_tf_dataset()


def replace_dataset(iterator: Any, dataset: Any, is_in_epoch: bool) -> None:
    """Lets the remaining steps of a `fit` read another distributed dataset of the same length."""
    previous, iterator._distributed_dataset = iterator._distributed_dataset, dataset
    dataset.shorten_pass, dataset.on_wait = previous.shorten_pass, previous.on_wait
    # With `steps_per_epoch`, Keras would continue its iterator over the previous dataset.
    iterator._current_iterator = previous.successor = iter(dataset) if is_in_epoch else None


def _is_alone_on_cpu(strategy: Any) -> bool:
    is_alone = type(strategy) is tf.distribute.OneDeviceStrategy
    return is_alone and "CPU" in strategy.extended.worker_devices[0].upper()


def count_batches(original: Callable, iterator: Any, /, *args: Any, **kwargs: Any) -> None:
    """Patches the constructor of Keras' epoch iterator to use the sharded dataset's step count.

    If a step takes several of the program's batches, an epoch has fewer steps than batches. A
    `WorkerDataset` says so in its `reading`. One that starts in the middle of a pass calls
    `shorten_pass`.
    """
    if _is_alone_on_cpu(kwargs.get("distribute_strategy")):
        # Our messages recommend this strategy for a worker's own models, but its iterator can crash
        # the process when it is destroyed. For one CPU, tf.data's own iterator yields the same.
        kwargs["distribute_strategy"] = _UNDISTRIBUTED
    original(iterator, *args, **kwargs)
    dataset = iterator._distributed_dataset
    if not hasattr(dataset, "reading"):
        return
    count, each = dataset.reading.batches_per_epoch, dataset.reading.batches_per_step
    if count is None and each > 1 and iterator._num_batches is not None:
        count = iterator._num_batches // each
    if count is not None:
        count = None if count == tf.data.UNKNOWN_CARDINALITY else count
        iterator.data_adapter = CountedBatches(iterator.data_adapter, count)
        iterator._num_batches = count
    length, batches = iterator._num_batches, weakref.proxy(iterator)
    if length and iterator.steps_per_epoch:
        dataset.shorten_pass = lambda missed: setattr(batches, "_num_batches", length - missed)
    elif iterator.steps_per_epoch:
        dataset.shorten_pass = lambda missed: setattr(batches, _MISSED_STEPS, missed)
