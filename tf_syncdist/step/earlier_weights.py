"""Keeps the weights that a deferred update overwrites while its round may still prove incomplete.

The update is applied bucket by bucket. If a later bucket lacks a worker's part, that part must be
computed with the weights from before the update.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.step.undo import Snapshot, assigning
from tf_syncdist.tf_internals import variable_adapter


class EarlierWeights:
    """Holds those of one round. TensorFlow copies a held value when its variable is written."""

    def __init__(self) -> None:
        self.release()

    def release(self) -> None:
        self._step = -1
        self._dense: list[Snapshot] = []
        self._rows: list[tuple[tf.Variable, np.ndarray, tf.Tensor]] = []

    def save(self, step: int, variables: Sequence[tf.Variable], rows: np.ndarray | None) -> None:
        """Saves the variables of a bucket. Of a table, it saves the `rows` that the batch reads."""
        if step != self._step:
            self.release()
            self._step = step
        if rows is None:
            self._dense.append(Snapshot.of_now(variables))
        else:
            self._rows.append((variables[0], rows.copy(), _gather(variables[0], rows)))

    @contextlib.contextmanager
    def restored(self, step: int, is_replaced: Callable[[], bool]) -> Iterator[None]:
        """Returns a context in which the weights are those before a step's update."""
        dense, tables = (self._dense, self._rows) if step == self._step else ([], [])
        updated = [(table, rows, _gather(table, rows)) for table, rows, _ in tables]
        _scatter(tables)
        with assigning(dense, is_replaced):
            try:
                yield
            finally:
                _scatter([] if is_replaced() else updated)


def _gather(table: tf.Variable, rows: np.ndarray) -> tf.Tensor:
    # `sparse_read` would make every later read of the whole table copy it.
    (value,) = variable_adapter.CopyReader(variable_adapter.components(table)[:1])()
    return tf.gather(value, rows)


def _scatter(tables: Sequence[tuple[tf.Variable, np.ndarray, tf.Tensor]]) -> None:
    for table, rows, values in tables:
        for copy in variable_adapter.components(table):
            copy.assign(tf.tensor_scatter_nd_update(copy.read_value(), rows[:, None], values))
