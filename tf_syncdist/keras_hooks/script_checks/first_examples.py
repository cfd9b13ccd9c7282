"""Lets the strategy see the first batch of a train function, without taking it from the input."""

import gc
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.data.iterators import FitIterator, continued
from tf_syncdist.tf_internals import adapter
from tf_syncdist.tf_internals.datasets import lifetime


class FirstBatch:
    """Holds the first batch of a train function for the duration of its first call.

    Attributes:
        batch: That batch, as the iterator has yielded it; otherwise `None`.
    """

    def __init__(self) -> None:
        self.batch: Any = None

    def watch(self, train_function: Callable, is_looped: bool) -> Callable:
        """Wraps a new train function; `is_looped` if it reads its iterator within a graph."""
        is_first = True

        @adapter.own_code
        def train(iterator: Any) -> Any:
            nonlocal is_first
            if not (is_first and tf.executing_eagerly()):
                return train_function(iterator)
            batch, iterator = _peek(iterator, is_looped)
            is_first = False
            with adapter.changed(self, {"batch": batch}):
                logs = train_function(iterator)
            if is_looped:
                # The dataset of `_peek` refers to the program's iterator from a reference cycle.
                # If it were the last to do so, a collection could block any thread; see `lifetime`.
                del iterator
                gc.collect()
            return logs

        return train


def _peek(iterator: Any, is_looped: bool) -> tuple[Any, Any]:
    """Returns the next batch, and an iterator that starts with it and reads nothing ahead."""
    if isinstance(iterator, FitIterator):
        return iterator.peek(), iterator
    if isinstance(iterator, tf.distribute.DistributedIterator):
        iterator = _batches_of(iterator)
    batch = next(iterator)
    if not (is_looped and isinstance(iterator, tf.data.Iterator)):
        return batch, itertools.chain([batch], iterator)
    # With another kind of iterator, Keras would trace and optimize the step a second time.
    options = tf.data.Options()
    options.autotune.enabled = False
    options.experimental_optimization.inject_prefetch = False
    return batch, lifetime.iterate(continued(batch, iterator).with_options(options))


def _batches_of(iterator: tf.distribute.DistributedIterator) -> Iterator[Any]:
    """Reads an iterator as Keras does; `next` fails in the scope of another strategy."""
    while (optional := iterator.get_next_as_optional()).has_value():
        yield optional.get_value()
