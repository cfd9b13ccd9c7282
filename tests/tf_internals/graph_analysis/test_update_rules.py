"""How a function updates a variable is read from its graph."""

from collections.abc import Callable

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.tf_internals.graph_analysis import update_rules
from tf_syncdist.tf_internals.graph_analysis.update_rules import UpdateRule

ADDED, AVERAGED, OTHER = UpdateRule.ADDED, UpdateRule.AVERAGED, UpdateRule.OTHER
LARGEST, SMALLEST = UpdateRule.LARGEST, UpdateRule.SMALLEST


def in_loop(v: tf.Variable, x: tf.Tensor) -> None:
    total = tf.while_loop(
        lambda i, _: i < 3, lambda i, t: (i + 1, t + x * tf.cast(i, x.dtype)), [0, v.read_value()]
    )[1]
    v.assign(total)


def under_condition(v: tf.Variable, x: tf.Tensor) -> None:
    tf.cond(x > 0, lambda: v.assign_add(x), lambda: v.read_value())


def if_larger(v: tf.Variable, x: tf.Tensor) -> None:
    tf.cond(x > v, lambda: v.assign(x), lambda: v.read_value())


def in_function(v: tf.Variable, x: tf.Tensor) -> None:
    v.assign(tf.function(lambda a, b: b + a * 2)(x, v))


UPDATES: dict[str, tuple[Callable, UpdateRule | None]] = {
    "added": (lambda v, x: v.assign(v + x), ADDED),
    "added_last": (lambda v, x: v.assign(x + v), ADDED),
    "assign_add": (lambda v, x: v.assign_add(x), ADDED),
    "assign_sub": (lambda v, x: v.assign_sub(x), ADDED),
    "added_twice": (lambda v, x: (v.assign_add(x), v.assign(v + 1)), ADDED),
    "cast": (lambda v, x: v.assign(tf.cast(tf.cast(v, tf.float64) + 1, tf.float32)), ADDED),
    "in_loop": (in_loop, ADDED),
    "under_condition": (under_condition, ADDED),
    "in_function": (in_function, ADDED),
    "where": (lambda v, x: v.assign(tf.where(x > 0, v + x, v)), ADDED),
    "largest": (lambda v, x: v.assign(tf.maximum(v, x)), LARGEST),
    "largest_of_three": (lambda v, x: v.assign(tf.maximum(2.0, tf.maximum(x, v))), LARGEST),
    "smallest": (lambda v, x: v.assign(tf.minimum(v, x)), SMALLEST),
    "moving_mean": (lambda v, x: v.assign(v * 0.9 + x * 0.1), AVERAGED),
    "moving_mean_by_difference": (lambda v, x: v.assign_sub((v - x) * 0.1), AVERAGED),
    "moving_mean_from_first": (
        lambda v, x: v.assign(tf.where(x > 0, v * 0.9 + x * 0.1, x)),
        AVERAGED,
    ),
    "last": (lambda v, x: v.assign(x), OTHER),
    "last_sometimes": (lambda v, x: v.assign(tf.where(x > 0, v, x)), OTHER),
    "if_larger": (if_larger, OTHER),
    "product": (lambda v, x: v.assign(v * v), OTHER),
    "subtracted_from": (lambda v, x: v.assign(x - v), AVERAGED),
    "queue": (lambda v, x: v.assign(tf.concat([[v], [x]], 0)[1]), OTHER),
    "nothing": (lambda v, x: v.assign(v), None),
}


@pytest.mark.parametrize("name", UPDATES)
def test_updates_are_told_apart(name: str) -> None:
    update, expected = UPDATES[name]
    variable = tf.Variable(1.0)

    @tf.function(autograph=False)
    def step(x: tf.Tensor) -> None:
        update(variable, x)

    found = update_rules.find(step.get_concrete_function(tf.TensorSpec([])), [variable])
    assert found.get(id(variable)) is expected


def test_a_metric_that_follows_from_another_is_no_sum() -> None:
    total, count, mean = (tf.Variable(0.0) for _ in range(3))

    @tf.function
    def step(x: tf.Tensor) -> None:
        total.assign_add(x)
        count.assign_add(1.0)
        mean.assign_add((x - mean) / count)

    every = [total, count, mean]
    found = update_rules.find(step.get_concrete_function(tf.TensorSpec([])), every, every)
    assert [found[id(v)] for v in every] == [ADDED, ADDED, OTHER]


METRICS: list[tuple[Callable[[], keras.metrics.Metric], int]] = [
    (keras.metrics.Sum, 0),
    (keras.metrics.Mean, 0),
    (keras.metrics.MeanSquaredError, 3),
    (keras.metrics.RootMeanSquaredError, 3),
    (keras.metrics.CategoricalAccuracy, 3),
    (keras.metrics.AUC, 3),
    (lambda: keras.metrics.AUC(multi_label=True, num_labels=3), 3),
    (lambda: keras.metrics.AUC(thresholds=[0.1, 0.35, 0.8]), 3),
    (keras.metrics.Precision, 3),
    (lambda: keras.metrics.Recall(top_k=1), 3),
    (keras.metrics.TruePositives, 3),
    (lambda: keras.metrics.SensitivityAtSpecificity(0.5), 3),
    (keras.metrics.F1Score, 3),
    (keras.metrics.R2Score, 3),
    (keras.metrics.CosineSimilarity, 3),
    (lambda: keras.metrics.MeanIoU(2), 1),
    (lambda: keras.metrics.BinaryIoU([0, 1], 0.5), 1),
]


@pytest.mark.parametrize("make, columns", METRICS)
def test_the_metrics_of_keras_are_sums(make: Callable, columns: int) -> None:
    metric = make()
    shape = (4, columns) if columns else (4,)
    y = np.eye(4, columns or 4, dtype="float32")[:, : columns or None]
    args = (y, y) if columns else (np.ones(shape, "float32"),)
    metric.update_state(*args)  # Some make their states here.

    @tf.function
    def step(*values: tf.Tensor) -> None:
        metric.update_state(*values)

    states = [v.value for v in metric.variables]
    found = update_rules.find(step.get_concrete_function(*map(tf.constant, args)), states, states)
    assert states and {id(v): found.get(id(v)) for v in states} == {id(v): ADDED for v in states}


def test_batch_normalization_averages() -> None:
    layer = keras.layers.BatchNormalization()
    layer.build((None, 3))
    states = [v.value for v in layer.non_trainable_variables]
    step = tf.function(lambda x: layer(x, training=True))
    found = update_rules.find(step.get_concrete_function(tf.TensorSpec([4, 3])), states)
    assert [found[id(v)] for v in states] == [AVERAGED] * 2
