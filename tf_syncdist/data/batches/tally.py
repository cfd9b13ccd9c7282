"""Hashes the examples of the first passes over an input that is not in memory.

Two batches may differ because of their order, or because of random augmentation or sampling. Only
the examples of a whole pass tell these apart.
"""

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.data.batches import example_hashes, rows
from tf_syncdist.data.batches.elements import map_elements, python_int
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import subgraphs, variable_adapter

_VALUES_OF_EXAMPLE = 256
# Many datasets first shuffle after their first pass. Later passes cost no time.
_PASSES = 2
# Limit the time and the memory. A longer pass is compared by its beginning.
_MAX_BATCHES, _MAX_EXAMPLES = 2**14, 2**23

# Emits a hash of each example for each tensor of a batch; nothing if some tensor has none.
Hasher = Callable[[], list[tf.Tensor]]


def hashes_of_batch(batch: Any) -> list[tf.Tensor]:
    leaves = [leaf for leaf in tf.nest.flatten(batch) if rows.has_batch_axis(leaf)]
    is_dense = all(isinstance(leaf, tf.Tensor) and leaf.dtype != tf.variant for leaf in leaves)
    if not (is_dense and all(leaf.shape.rank for leaf in leaves)):
        return []
    return [example_hashes.of_tensors([leaf], _VALUES_OF_EXAMPLE) for leaf in leaves]


def hashes_of_window(examples: tf.data.Dataset) -> list[tf.Tensor]:
    """Like `hashes_of_batch`, for the examples of a batch that is never assembled."""
    specs = tf.nest.flatten(examples.element_spec)
    if not all(isinstance(spec, tf.TensorSpec) and spec.dtype != tf.variant for spec in specs):
        return []

    def hash_one(example: Any) -> tf.Tensor:
        leaves = [leaf[None] for leaf in tf.nest.flatten(example)]
        return example_hashes.of_tensors(leaves, _VALUES_OF_EXAMPLE)[0]

    count = tf.maximum(examples.cardinality(), 1)
    return [map_elements(examples, hash_one).batch(count).get_single_element()]


class ExampleTally:
    """Collects the hashes of one input, and reports them after each pass.

    Args:
        send: Is given the number of a pass, and its examples.
        batches: How many batches of a pass are compared; `None` for all that it yields.
        has_threads: Whether several threads create the batches. If they sample at random, they
            receive the same numbers in another order on each worker, which is no fault.
    """

    def __init__(
        self, send: Callable[[int, pb.ExampleSketch], None], batches: int | None, has_threads: bool
    ) -> None:
        self._has_threads, self._first_states = has_threads, _random_states()
        self._send, self._batches = send, min(batches or _MAX_BATCHES, _MAX_BATCHES)
        with tf.init_scope(), tf.device("/CPU:0"):
            self._limit = variable_adapter.plain_variable(
                self._batches, dtype=tf.int64, trainable=False
            )
        self._lock = threading.Lock()
        self._pass = self._examples = self._reports = 0
        # `None` once the pass has been reported, or if it lacks one of the job's batches.
        self._hashes: list[np.ndarray] | None = []

    def begin_pass(self, number: int) -> None:
        with self._lock:
            self._pass, self._examples, self._hashes = number, 0, []
        if self._reports == _PASSES:
            with tf.init_scope():
                self._limit.assign(0)

    def end_pass(self) -> None:
        with self._lock:
            self._report()

    def emit(self, number: tf.Tensor, hasher: Hasher, is_real: Callable[[int], bool]) -> tf.Tensor:
        """Adds graph ops that record the batch at a position of its iterator."""

        def add(position: np.int64, *hashes: np.ndarray) -> np.int64:
            with self._lock:
                self._add(int(position), hashes if is_real(int(position)) else ())
            return position

        return subgraphs.cheap_cond(
            number < self._limit, lambda: python_int(add, number, *hasher()), lambda: number
        )

    def _add(self, position: int, of_tensors: tuple[np.ndarray, ...]) -> None:
        if self._hashes is None:
            return
        if position != len(self._hashes) or len(set(map(len, of_tensors))) != 1:
            self._hashes = None
            return
        if position == 0:
            self._first_states = _random_states()
        factors = np.arange(1, 2 * len(of_tensors), 2, dtype=np.uint64)
        self._hashes.append(factors @ np.stack(of_tensors).view(np.uint64))
        self._examples += len(of_tensors[0])
        if position + 1 == self._batches or self._examples >= _MAX_EXAMPLES:
            self._report()

    def _report(self) -> None:
        hashes, self._hashes = self._hashes, None
        # A single random batch from a small dataset looks like a shuffled pass.
        if hashes is not None and len(hashes) > 1:
            self._reports += 1
            if self._has_threads:
                if _random_states() != self._first_states:
                    return
                hashes.sort(key=np.ndarray.tobytes)
            self._send(self._pass, example_hashes.sketch_of(np.concatenate(hashes)))


def _random_states() -> list[list[int]]:
    return [generator.get_state() for generator in common_seed.twisters]
