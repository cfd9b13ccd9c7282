"""Moves examples to another worker in each pass, so that a straggler never drops the same ones."""

import math
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter


class Rotation:
    """Computes a shift of the workers' indices that is the same on all workers.

    Args:
        num_workers: The number of workers.
        length: The cardinality of one pass over the input.
        use: Distinguishes this input from earlier ones with the same data, as in a loop of `fit`.
    """

    def __init__(self, num_workers: int, length: int, use: int = 0) -> None:
        self._num_workers, self._length, self._use = num_workers, length, use
        with tf.init_scope(), tf.device("/CPU:0"):
            self._initial = variable_adapter.plain_variable(np.int64(0), trainable=False)
        self.begin_pass(0)

    def begin_pass(self, number: int) -> None:
        """Sets the shift for a new iterator, which begins with pass `number`."""
        with tf.init_scope():
            self._initial.assign(aperiodic(self._use, self._num_workers) + number)

    def shift(self, batch: Any, pieces: int) -> tf.Tensor:
        """Returns the shift for a batch of the current iterator, which has `pieces` pieces.

        It changes only between two steps. Otherwise a worker could get two pieces of one step.
        """
        workers, initial = self._num_workers, self._initial.read_value()
        if self._length > 0:
            # With backup workers, the assignment moves by itself until this many passes are over.
            period = workers // math.gcd(self._length * pieces, workers)
            return initial + batch // (self._length * period)
        # The input may repeat with an unknown period, with which any regular shift could coincide.
        group = batch // (workers // math.gcd(pieces, workers))
        return initial + tf.strings.to_hash_bucket_fast(tf.strings.as_string(group), workers)


def aperiodic(number: int, count: int) -> int:
    """Maps 0, 1, 2, ... to `range(count)` in turn, but without a period, by their digit sums."""
    total = 0
    while number and count > 1:
        number, digit = divmod(number, count)
        total += digit
    return total % count
