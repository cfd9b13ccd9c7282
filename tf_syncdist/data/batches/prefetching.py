"""Copies the next batch to a worker's GPUs while the current step computes.

`tf.data.experimental.prefetch_to_device` serves a single device, and fails for a whole batch if
TensorFlow keeps any of its tensors in host memory.
"""

import concurrent.futures
import queue
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches.rows import ExpectedPart, Part
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.datasets import lifetime

_HOST_DTYPES = (tf.int32, tf.string, tf.variant, tf.resource)


class DevicePrefetcher:
    """Reads an iterator one element ahead, on another thread.

    Args:
        elements: Yields the batches of one step, as per-replica values if there are several
            devices.
        devices: This worker's devices.
    """

    def __init__(self, elements: tf.data.Iterator, devices: Sequence[str]) -> None:
        self._elements, self._devices = elements, devices
        self._ready: queue.SimpleQueue[Any] = queue.SimpleQueue()
        lifetime.start_thread(self._read_ahead)

    def get_next(self) -> Any:
        """Returns the next element. Like the iterator, it waits as long as the pipeline takes."""
        # No deadline: slow input is valid, and `_read_ahead` delivers its errors too.
        element = self._ready.get()
        if element is None or isinstance(element, Exception):
            self._ready.put(None)
            if element is not None:
                raise element
            # The iterator reports its end only now that `fit` has reached it.
            return self._elements.get_next()
        lifetime.start_thread(self._read_ahead)
        return element

    def _read_ahead(self) -> None:
        try:
            with tf.device("/CPU:0"):
                optional = self._elements.get_next_as_optional()
                element = optional.get_value() if optional.has_value() else None
            self._ready.put(_copied(element, self._devices))
        except Exception as error:  # noqa: BLE001 - `get_next` raises it
            self._ready.put(error)


def start_copy(batch: Any, devices: Sequence[str]) -> Callable[[], Any]:
    """Copies a batch on another thread; returns a function that waits for the copy."""
    copied: concurrent.futures.Future[Any] = concurrent.futures.Future()

    def copy() -> None:
        try:
            copied.set_result(_copied(batch, devices))
        except Exception as error:  # noqa: BLE001 - `result` raises it
            copied.set_exception(error)

    lifetime.start_thread(copy)
    # As for a step on a hung device, the deadline is the job's eviction of this worker.
    return copied.result


def _copied(batch: Any, devices: Sequence[str]) -> Any:
    # Python reads the other fields of these two, which would wait for the GPU.
    if isinstance(batch, ExpectedPart):
        return batch._replace(part=_copied(batch.part, devices))
    if isinstance(batch, Part):
        return batch._replace(batch=_copied(batch.batch, devices))

    def copy(value: Any) -> Any:
        if len(devices) == 1 or not isinstance(value, tf.distribute.DistributedValues):
            return _on_device(value, devices[0])
        return variable_adapter.per_replica(list(map(_on_device, value.values, devices)))

    return tf.nest.map_structure(copy, batch)


def _on_device(value: Any, device: str) -> Any:
    if not isinstance(value, tf.Tensor) or value.dtype in _HOST_DTYPES:
        return value
    with tf.device(device):
        return tf.identity(value)
