"""Which metric updates may be computed on parts of a batch."""

import keras
import pytest
import tensorflow as tf
from keras import ops

from tf_syncdist.worker.metrics import separability

ROWS = tf.ones((4, 3))


class State(keras.metrics.Metric):
    """`update` returns the new state, given the old one and the predictions."""

    def __init__(self, update, aggregation="sum"):
        super().__init__()
        self.update, self.state = update, self.add_variable((), "zeros", aggregation=aggregation)

    def update_state(self, y_true, y_pred):
        self.state.assign(self.update(self.state, y_pred))


class Delegating(keras.metrics.Metric):
    def __init__(self, prepare):
        super().__init__()
        self.prepare, self.inner = prepare, keras.metrics.Precision()

    def update_state(self, y_true, y_pred):
        self.inner.update_state(y_true, self.prepare(y_pred))


def wrapper(function):
    return keras.metrics.MeanMetricWrapper(lambda y_true, y_pred: function(y_pred))


SEPARABLE = {
    "sum": lambda: State(lambda old, y: old + ops.sum(y)),
    "scaled_sums": lambda: State(lambda old, y: old + 2 * ops.sum(y) - ops.sum(y * y) / 3),
    "rows": lambda: State(lambda old, y: old + ops.cast(ops.shape(y)[0], "float32")),
    "size": lambda: State(lambda old, y: old + tf.cast(tf.size(y), tf.float32)),
    "maximum": lambda: State(lambda old, y: ops.maximum(old, ops.max(y))),
    "explicit_aggregation": lambda: State(lambda old, y: ops.mean(y), "mean"),
    "keras_metric": lambda: Delegating(ops.sigmoid),
    "function_per_example": lambda: wrapper(ops.abs),
    "function_mean": lambda: wrapper(ops.mean),
}
NOT_SEPARABLE = {
    "batches": lambda: State(lambda old, y: old + 1.0),
    "columns": lambda: State(lambda old, y: old + tf.cast(tf.shape(y)[1], tf.float32)),
    "batch_mean": lambda: State(lambda old, y: old + ops.mean(y)),
    "product_of_sums": lambda: State(lambda old, y: old + ops.sum(y) * ops.sum(y)),
    "sum_of_maxima": lambda: State(lambda old, y: old + ops.max(y)),
    "maximum_of_sums": lambda: State(lambda old, y: ops.maximum(old, ops.sum(y))),
    "depends_on_state": lambda: State(lambda old, y: old + ops.sum(y - old)),
    "negated_state": lambda: State(lambda old, y: ops.sum(y) - old),
    "last_batch": lambda: State(lambda old, y: ops.sum(y)),
    "keras_metric_of_normalized": lambda: Delegating(lambda y: y / ops.max(y)),
    "function_sum": lambda: wrapper(ops.sum),
    "function_per_class": lambda: wrapper(lambda y: ops.mean(y, axis=0)),
}


@pytest.mark.parametrize("case", [*SEPARABLE, *NOT_SEPARABLE])
def test_only_sums_and_extremes_of_examples_are_separable(case):
    metric = (SEPARABLE | NOT_SEPARABLE)[case]()
    found = separability.is_separable(metric, metric.update_state, (ROWS, ROWS), {})
    assert found is (case in SEPARABLE)


def test_an_update_that_needs_a_static_batch_size_is_undecided():
    metric = State(lambda old, y: old + ops.sum(y) / y.shape[0])
    assert separability.is_separable(metric, metric.update_state, (ROWS, ROWS), {}) is None
