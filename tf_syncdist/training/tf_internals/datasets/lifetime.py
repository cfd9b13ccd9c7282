"""Creates tf.data iterators that end quickly, and that report when they end."""

import threading
import weakref
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.training.tf_internals import adapter

# The threads of a dropped iterator usually end within a millisecond.
_END_SECONDS = 0.2


class _ObservedIterator(adapter.OwnedIterator):  # type: ignore[name-defined]
    """Reports when it is exhausted, and may refuse to be saved."""

    on_exhausted: Callable[[], None]
    why_no_checkpoint: str

    def _next_internal(self) -> Any:
        try:
            return super()._next_internal()
        except tf.errors.OutOfRangeError:
            self.on_exhausted()
            raise

    def _serialize_to_tensors(self) -> Any:
        if self.why_no_checkpoint:
            raise ValueError(self.why_no_checkpoint)
        return super()._serialize_to_tensors()


class _Sentinel:
    """Is freed together with the iterator that holds it."""


def iterate(
    dataset: tf.data.Dataset,
    on_exhausted: Callable[[], None] = lambda: None,
    on_dropped: Callable[[], None] = lambda: None,
    why_no_checkpoint: str = "",
) -> tf.data.Iterator:
    """Returns an iterator whose destruction never blocks for long.

    On busy cores, tf.data's autotuning thread sometimes misses the request to stop. TensorFlow then
    waits for up to a minute, and so would all other workers.

    Args:
        dataset: The dataset.
        on_exhausted: Called when an eager read finds no more elements.
        on_dropped: Called when the iterator has been freed.
        why_no_checkpoint: The error message if a `tf.train.Checkpoint` must not save the iterator.
    """
    iterator = iter(dataset)
    if tf.executing_eagerly():
        iterator.__class__ = _ObservedIterator
        iterator.on_exhausted, iterator.why_no_checkpoint = on_exhausted, why_no_checkpoint
        # The dataset holds the Python functions that finalize its generators.
        held = [dataset, tf.nest.flatten(iterator, expand_composites=True)]
        # Attributes are freed in the order of their creation, so this one goes last.
        iterator.sentinel = _Sentinel()
        weakref.finalize(iterator.sentinel, _release, held, on_dropped).atexit = False
    return iterator


def _release(held: list, on_dropped: Callable[[], None]) -> None:
    thread = threading.Thread(target=held.clear, name="tf_syncdist_input", daemon=True)
    thread.start()
    thread.join(_END_SECONDS)
    on_dropped()
