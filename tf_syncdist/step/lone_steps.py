"""Counts the steps of a single worker, which has no aggregator to count them."""

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter


class LoneSteps:
    """Keeps the number of steps in `counter`, and the times at which the first and last ended."""

    def __init__(self, counter: tf.Variable) -> None:
        self._counter = counter
        with tf.init_scope(), tf.device("/CPU:0"):
            self._ends = tf.Variable([0.0, 0.0], dtype=tf.float64, trainable=False)

    def emit_count(self) -> None:
        self._counter.assign_add(1, read_value=False)
        if graph_adapter.is_compiled():
            return
        with tf.device("/CPU:0"):
            now = tf.timestamp()
            self._ends.assign([tf.where(self._ends[0] > 0, self._ends[0], now), now])

    def count(self) -> int:
        return int(self._counter.numpy())

    def seconds(self) -> float:
        first, last = self._ends.numpy()
        return float(last - first)

    def reset(self) -> None:
        self._counter.assign(0)
        self._ends.assign([0.0, 0.0])
