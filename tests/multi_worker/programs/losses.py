"""Trains with losses of every kind, under the strategy or, if "plain", without any."""

import contextlib
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCH_SIZE, STEPS = 8, 3
PLAIN, DEVICES = task.ARGUMENTS["plain"], task.ARGUMENTS.get("devices", 1)
(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * DEVICES)
strategy = None if PLAIN else tf_syncdist.SyncReplicasStrategy(**task.patience())

random = np.random.RandomState(3)
x = random.randn(BATCH_SIZE * STEPS, 5).astype("float32")
y = (x[:, :2] > 0).astype("float32")
weights = random.uniform(0.5, 1.5, len(x)).astype("float32")


def replicas() -> int:
    return (strategy or tf.distribute.get_strategy()).num_replicas_in_sync


REPLICAS = replicas()


def mean(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    return tf.reduce_mean(tf.square(true - made))


def total(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    return tf.reduce_sum(tf.square(true - made)) / (2 * BATCH_SIZE)


def dice(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    """Needs the whole batch, and adds up what its parts have."""
    sums = [tf.reduce_sum(true * made), tf.reduce_sum(true + made)]
    context = tf.distribute.get_replica_context()
    both, each = context.all_reduce("SUM", sums) if context else sums
    return 1 - 2 * both / each


def overlap(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    """Needs the whole batch, and says nothing of workers."""
    return 1 - 2 * tf.reduce_sum(true * made) / tf.reduce_sum(true + made)


def pairs(_: Any, made: tf.Tensor) -> tf.Tensor:
    """Compares examples with one another."""
    scores = 5 * tf.matmul(made, tf.sin(made), transpose_b=True)
    labels = tf.range(tf.shape(made)[0])
    return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(labels, scores))


def own_pairs(_: Any, made: tf.Tensor) -> tf.Tensor:
    """Compares this worker's examples with all."""
    own, every = tf.range(tf.shape(made)[0]), tf_syncdist.gather_batch(made)
    context = tf.distribute.get_replica_context()
    if strategy and context:
        own += context.replica_id_in_sync_group * tf.shape(made)[0]
    scores = 5 * tf.matmul(made, tf.sin(every), transpose_b=True)
    return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(own, scores))


class CalledLoss(keras.losses.Loss):
    """Makes one number without Keras' reduction."""

    def __call__(self, y_true: Any, y_pred: Any, sample_weight: Any = None) -> tf.Tensor:
        return mean(y_true, y_pred)


class Adds(keras.layers.Layer):
    """Adds a loss of its own."""

    def __init__(self, loss: Callable[[tf.Tensor], tf.Tensor]) -> None:
        super().__init__()
        self.loss = loss

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        self.add_loss(self.loss(inputs))
        return inputs


class Own(keras.Sequential):
    """Has a `train_step` that differentiates a loss of its own."""

    def train_step(self, data: Any) -> dict[str, tf.Tensor]:
        inputs, true = data
        with tf.GradientTape() as tape:
            loss = self.own_loss(inputs, true, self(inputs, training=True))
        variables = self.trainable_variables
        self.optimizer.apply_gradients(zip(tape.gradient(loss, variables), variables, strict=True))
        return {"loss": keras.ops.mean(loss)}


class ByItself(Own):
    """Updates its weights by a rule of its own, without any strategy in mind."""

    def train_step(self, data: Any) -> dict[str, tf.Tensor]:
        inputs, true = data
        with tf.GradientTape() as tape:
            loss = mean(true, self(inputs, training=True))
        variables = self.trainable_variables
        for variable, gradient in zip(variables, tape.gradient(loss, variables), strict=True):
            variable.assign_sub(0.1 * gradient)
        return {"loss": loss}


class Reduces(Own):
    """Reduces its gradients itself, as TensorFlow's guides say."""

    def train_step(self, data: Any) -> dict[str, tf.Tensor]:
        inputs, true = data
        with tf.GradientTape() as tape:
            loss = self.compute_loss(inputs, true, self(inputs, training=True))
        variables = [v.value for v in self.trainable_variables]
        gradients = tape.gradient(loss, variables)
        gradients = tf.distribute.get_replica_context().all_reduce("SUM", gradients)
        for variable, gradient in zip(variables, gradients, strict=True):
            variable.assign_sub(0.1 * gradient)
        return {"loss": loss}


def with_keras(model: Own, inputs: Any, true: Any, made: Any) -> tf.Tensor:
    """Is a mean with what Keras computes, as a model has that learns from another one."""
    return 0.5 * model.compute_loss(inputs, true, made) + 0.5 * mean(tf.sin(true), made)


def like_tensorflow(model: Own, inputs: Any, true: Any, made: Any) -> tf.Tensor:
    """Does as TensorFlow's guides say."""
    loss = tf.nn.compute_average_loss(
        tf.reduce_mean(tf.square(true - made), -1), global_batch_size=BATCH_SIZE
    )
    return loss + tf.nn.scale_regularization_loss(tf.nn.l2_loss(model.weights[0]))


def dense(**options: Any) -> keras.layers.Layer:
    return keras.layers.Dense(2, activation="sigmoid", **options)


def model_of(*layers: keras.layers.Layer, own: Callable | None = None) -> keras.Model:
    model = (keras.Sequential if own is None else Own)([keras.Input((5,)), *layers])
    if own is not None:
        model.own_loss = (
            own if own in (with_keras, like_tensorflow) else lambda _, true, made: own(true, made)
        )
        if own in (with_keras, like_tensorflow):
            model.own_loss = lambda *given: own(model, *given)
    return model


# Each is that of an output, whose weights no other loss changes.
OUTPUTS: dict[str, Any] = {
    "function": mean,
    "class": CalledLoss(),
    "sum": keras.losses.MeanSquaredError(reduction="sum"),
    "added": "mse",
}
WEIGHTS = (0.3, 2.0, 1.0, 0.7)


def many_outputs() -> keras.Model:
    inputs = keras.Input((5,))
    more = {"function": {"kernel_regularizer": "l2", "activity_regularizer": "l1"}}
    outputs = {name: dense(name=name, **more.get(name, {}))(inputs) for name in OUTPUTS}
    outputs["added"] = Adds(lambda p: p[:, 0] / 8)(outputs["added"])
    return keras.Model(inputs, outputs)


# Of each case, what makes the model, and the arguments of `compile`.
CASES: dict[str, tuple[Callable[[], keras.Model], dict[str, Any]]] = {
    "mean": (lambda: model_of(dense()), {"loss": mean}),
    "reduction_none": (
        lambda: model_of(dense()),
        {"loss": keras.losses.MeanSquaredError(reduction=None)},
    ),
    "divided": (lambda: model_of(dense()), {"loss": lambda t, m: mean(t, m) / replicas()}),
    "dice": (lambda: model_of(dense()), {"loss": dice}),
    "overlap": (lambda: model_of(dense(kernel_regularizer="l2")), {"loss": overlap}),
    "pairs": (lambda: model_of(dense()), {"loss": pairs}),
    "outputs": (
        many_outputs,
        {"loss": OUTPUTS, "loss_weights": dict(zip(OUTPUTS, WEIGHTS, strict=True))},
    ),
    "own_divided": (lambda: model_of(dense(), own=lambda t, m: mean(t, m) / replicas()), {}),
    "own_share": (lambda: model_of(dense(), own=lambda t, m: (1 / REPLICAS) * mean(t, m)), {}),
    "own_pair": (
        lambda: model_of(dense(), own=lambda t, m: (mean(t, m) + mean(tf.sin(t), m)) / 2),
        {},
    ),
    "own_with_keras": (lambda: model_of(dense(), own=with_keras), {"loss": "mse"}),
    "own_like_tensorflow": (lambda: model_of(dense(), own=like_tensorflow), {}),
    "own_reduced": (lambda: Reduces([keras.Input((5,)), dense()]), {"loss": "mse"}),
    "own_rule": (lambda: ByItself([keras.Input((5,)), dense()]), {}),
    "own_rule_eager": (lambda: ByItself([keras.Input((5,)), dense()]), {"run_eagerly": True}),
    "own_sum": (lambda: model_of(dense(), own=total), {}),
    "own_mean_eager": (
        lambda: model_of(dense(), own=lambda t, m: tf.reduce_sum((t - m) ** 2) / len(t)),
        {"run_eagerly": True},
    ),
    "own_pairs": (
        lambda: model_of(
            dense(), own=lambda t, m: pairs(t, tf_syncdist.gather_batch(m)) + mean(t, m)
        ),
        {},
    ),
    "own_anchors": (lambda: model_of(dense(), own=own_pairs), {}),
    "own_for_each": (
        lambda: model_of(dense(), own=lambda t, m: tf.reduce_mean((t - m) ** 2, -1) / 8),
        {},
    ),
}


def main() -> None:
    results = {}
    for case in task.ARGUMENTS["cases"]:
        build, compiled = CASES[case]
        keras.utils.set_random_seed(1)
        with strategy.scope() if strategy else contextlib.nullcontext():
            model = build()
            model.compile(keras.optimizers.SGD(0.1, momentum=0.5), **compiled)
        labels = dict.fromkeys(OUTPUTS, y) if case == "outputs" else y
        how = {"batch_size": BATCH_SIZE, "shuffle": False, "verbose": 0}
        history = model.fit(x, labels, epochs=2, **how).history
        results[case] = {
            "weights": [w.tolist() for w in model.get_weights()],
            "history": history,
            "evaluated": None
            if case.startswith("own")
            else model.evaluate(x, labels, batch_size=BATCH_SIZE, verbose=0),
        }
    task.write(strategy.worker_index if strategy else 0, results)


main()
