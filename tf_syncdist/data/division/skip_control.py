"""Lets a worker that is behind skip batches without preparing them."""

from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches.skip_budget import Meter, SkipBudget
from tf_syncdist.tf_internals import variable_adapter


class SkipControl:
    """Tells a divided pipeline which batch is the next one that this worker needs.

    A restarted worker replays the steps that the job has completed, so it needs no input for them.

    Args:
        is_replayed: Returns whether the next step is certain to be replayed.
    """

    def __init__(self, is_replayed: Callable[[], bool]) -> None:
        self._is_replayed = is_replayed
        # On a GPU, each read by the pipeline would wait for the running step.
        with tf.init_scope(), tf.device("/CPU:0"):
            self._first_needed = variable_adapter.plain_variable(np.int64(0), trainable=False)
            self._reached = variable_adapter.plain_variable(np.int64(0), trainable=False)
        self.begin()

    def emit_is_needed(self, number: tf.Tensor) -> tf.Tensor:
        """Returns a tensor that says whether the batch with a number must be preprocessed."""
        with tf.control_dependencies([self._reached.assign(number, read_value=False)]):
            return number >= self._first_needed.read_value()

    def begin(self, number: int = 0) -> None:
        """Resets for a new iterator, which need not preprocess the batches before `number`."""
        self._number = number
        self._is_skipping = number > 0
        self._last: Any = None
        self._first_needed.assign(number)

    def read(self, parts: tf.data.Iterator) -> Any:
        """Returns the next local batch, or the previous one if the step needs no computation."""
        number, self._number = self._number, self._number + 1
        if self._last is not None and self._is_replayed():
            self._is_skipping = True
            return self._last
        self._last = self._read_at(number, parts) if self._is_skipping else parts.get_next()
        self._is_skipping = False
        return self._last

    def _read_at(self, number: int, parts: tf.data.Iterator) -> Any:
        self._first_needed.assign(number)
        first, budget = int(self._reached.numpy()), SkipBudget()
        budget.add(Meter(number - first, lambda: int(self._reached.numpy()) - first))
        with budget.watching():
            part = parts.get_next()
            # tf.data may have prefetched some of the skipped batches.
            while variable_adapter.select_replica(0, part.number) < number:
                part = parts.get_next()
        return part
