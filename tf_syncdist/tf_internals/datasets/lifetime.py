"""Creates tf.data iterators that end quickly, and that report when they end."""

import atexit
import ctypes
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import input_adapter

# The threads of a dropped iterator usually end within a millisecond.
_END_SECONDS = 0.2
# tf.data's autotuning thread sleeps for at most a minute; see `_free_on_thread`.
_EXIT_SECONDS = 70.0
_THREAD_NAME = "tf_syncdist_input"

_NoneSpec = type(tf.type_spec_from_value(None))
_alive: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


@atexit.register
def _prepare_for_shutdown() -> None:
    """Ensures that no iterator is being destroyed while Python shuts down.

    Python then terminates every thread that asks for the interpreter lock, which aborts the process
    if the thread is in TensorFlow's C++ code. So live iterators are leaked, and destructions that
    have already begun are awaited.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(list(_alive.values())))
    if getattr(sys, "last_type", None) is KeyboardInterrupt:
        return  # Ctrl-C must end the process at once.
    wait_until_freed()


def wait_until_freed() -> None:
    """Waits, up to a deadline, until no dropped iterator runs any more code."""
    deadline = time.monotonic() + _EXIT_SECONDS
    for thread in threading.enumerate():
        if thread.name == _THREAD_NAME and thread.is_alive():
            thread.join(max(0.0, deadline - time.monotonic()))


def _free_on_thread(iterator: Any) -> None:
    """Frees the resources of an iterator that is being destroyed, without waiting for long.

    On busy cores, tf.data's autotuning thread sometimes misses the request to stop. TensorFlow then
    waits for up to a minute, and so would all other workers. A `weakref.finalize` cannot prevent
    that: the garbage collector calls it while the iterator still holds its resources.
    """
    # A list is cleared from its end, so the dataset, which was stored last, must come first: it
    # holds the Python functions that finalize the iterator's generators.
    held = [*reversed(vars(iterator).values())]
    vars(iterator).clear()
    start_thread(held.clear).join(_END_SECONDS)


def start_thread(work: Callable[[], None]) -> threading.Thread:
    """Starts a thread that uses an iterator. Python's shutdown waits for it, up to a deadline."""
    thread = threading.Thread(target=work, name=_THREAD_NAME, daemon=True)
    thread.start()
    return thread


class _ObservedIterator(input_adapter.OwnedIterator):  # type: ignore[name-defined]
    """Reports when it is exhausted or dropped, and may refuse to be saved."""

    on_exhausted: Callable[[], None]
    on_dropped: Callable[[], None]
    why_no_checkpoint: str
    # For each leaf of an element, whether it is a tensor rather than `None`. Empty if an element
    # has other leaves, such as ragged tensors.
    dense_leaves: list[bool]

    def _next_internal(self) -> Any:
        is_synchronous = tf.config.experimental.get_synchronous_execution()
        try:
            if self.dense_leaves and tf.executing_eagerly() and is_synchronous:
                return self._next_dense()
            return super()._next_internal()
        except tf.errors.OutOfRangeError:
            self.on_exhausted()
            raise

    def _next_dense(self) -> Any:
        """Reads an element without the executor and the type checks that TensorFlow adds.

        They take longer than reading a batch from memory.
        """
        tensors = iter(
            tf.raw_ops.IteratorGetNext(
                iterator=self._iterator_resource,
                output_types=self._flat_output_types,
                output_shapes=self._flat_output_shapes,
            )
        )
        leaves = [next(tensors) if is_tensor else None for is_tensor in self.dense_leaves]
        return tf.nest.pack_sequence_as(self.element_spec, leaves)

    def _serialize_to_tensors(self) -> Any:
        if self.why_no_checkpoint:
            raise ValueError(self.why_no_checkpoint)
        return super()._serialize_to_tensors()

    def __del__(self) -> None:
        on_dropped = self.on_dropped
        _free_on_thread(self)
        on_dropped()


class _DevicesIterator(input_adapter.DistributedIterator):  # type: ignore[name-defined]
    """TensorFlow's iterator for several devices."""

    def __del__(self) -> None:
        _free_on_thread(self)


def iterate(
    dataset: tf.data.Dataset,
    on_exhausted: Callable[[], None] = lambda: None,
    on_dropped: Callable[[], None] = lambda: None,
    why_no_checkpoint: str = "",
) -> tf.data.Iterator:
    """Returns an iterator whose destruction never blocks for long.

    Args:
        dataset: The dataset.
        on_exhausted: Called when an eager read finds no more elements.
        on_dropped: Called when the iterator has been freed.
        why_no_checkpoint: The error message if a `tf.train.Checkpoint` must not save the iterator.
    """
    iterator = iter(dataset)
    if tf.executing_eagerly():
        iterator.on_exhausted, iterator.on_dropped = on_exhausted, on_dropped
        iterator.why_no_checkpoint = why_no_checkpoint
        iterator.dense_leaves = _dense_leaves(dataset.element_spec)
        iterator.source = dataset
        iterator.__class__ = _ObservedIterator
        _alive[id(iterator)] = iterator
    return iterator


def resource_of(iterator: tf.data.Iterator) -> tf.Tensor:
    """Returns an iterator's handle, which unlike the iterator can be an element of a dataset."""
    return iterator._iterator_resource


def _dense_leaves(spec: Any) -> list[bool]:
    leaves = tf.nest.flatten(spec)
    if any(type(leaf) not in (tf.TensorSpec, _NoneSpec) for leaf in leaves):
        return []
    return [type(leaf) is tf.TensorSpec for leaf in leaves]


class LocalInput:
    """An input of `evaluate` or `predict` whose iterators never block for long when they end.

    Args:
        dataset: A dataset, or one that TensorFlow has distributed over this worker's devices.
    """

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self.element_spec = dataset.element_spec

    def __iter__(self) -> Any:
        if isinstance(self._dataset, tf.data.Dataset):
            return iterate(self._dataset)
        iterator = iter(self._dataset)
        iterator.source = self._dataset
        iterator.__class__ = _DevicesIterator
        _alive[id(iterator)] = iterator
        return iterator
