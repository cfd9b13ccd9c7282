"""Trains ordinary programs with nonlinear losses or changed gradients, alone and in the job."""

import contextlib
import functools
import io

import gradient_sources
import keras
import numpy as np
import task
import tensorflow as tf
from keras import layers, ops

OPTIONS = task.ARGUMENTS.get("options", {})
strategy = (
    None if task.ARGUMENTS.get("plain") else task.sync_replicas(print_report=False, **OPTIONS)
)

random = np.random.default_rng(0)
# The last batch has a single example, so one worker has none.
X = random.normal(size=(15, 4)).astype("float32")
Y = random.normal(size=(15, 2)).astype("float32")
# Without that batch, a step is traced once. The workers still get unequal parts.
FULL_BATCHES = X[:14], Y[:14]
TOKENS = random.integers(1, 9, (15, 6)) * (np.arange(6) < random.integers(1, 7, (15, 1)))


def network(*middle, kind=keras.Sequential):
    return kind([keras.Input((4,)), layers.Dense(3, "tanh"), *middle, layers.Dense(2)])


def convolutional(kind):
    return network(layers.Reshape((1, 1, 3)), layers.Conv2D(3, 1), layers.Flatten(), kind=kind)


def tagger(kind=keras.Sequential):
    embedding = layers.Embedding(9, 4, mask_zero=True)
    return kind([keras.Input((6,), dtype="int32"), embedding, layers.Dense(9, "softmax")])


def transcriber():
    return keras.Sequential([keras.Input((6,), dtype="int32"), layers.Embedding(9, 9)])


class CustomStep(keras.Sequential):
    def gradients(self, x, y):
        with tf.GradientTape() as tape:
            loss = self.compute_loss(x, y, self(x, training=True))
        return loss, tape.gradient(loss, self.trainable_variables)


class Clipped(CustomStep):
    def train_step(self, data):
        loss, gradients = self.gradients(*data)
        gradients, norm = tf.clip_by_global_norm(gradients, 0.1)
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"value": loss, "norm": norm}


class ClipsWatched(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = self.compute_loss(x, y, self(x, training=True))
        watched = tape.watched_variables()
        gradients, norm = tf.clip_by_global_norm(tape.gradient(loss, watched), 0.1)
        self.optimizer.apply_gradients(zip(gradients, watched, strict=True))
        return {"value": loss, "norm": norm}


class PenalizesWeightGradients(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            with tf.GradientTape() as inner:
                error = self.compute_loss(x, y, self(x, training=True))
            slopes = inner.gradient(error, self.trainable_variables)
            loss = error + 0.3 * tf.linalg.global_norm(slopes)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables))
        return {"value": loss}


class DividesByMovingLoss(CustomStep):
    def __init__(self, layers):
        super().__init__(layers)
        self.average = self.add_weight(shape=(), initializer="ones", trainable=False)

    def train_step(self, data):
        loss, gradients = self.gradients(*data)
        self.average.assign(0.5 * self.average + 0.5 * loss)
        self.optimizer.apply([g / self.average for g in gradients], self.trainable_variables)
        return {"value": loss}


class SharpnessAware(CustomStep):
    def train_step(self, data):
        loss, gradients = self.gradients(*data)
        shifts = [0.3 * g / tf.linalg.global_norm(gradients) for g in gradients]
        for variable, shift in zip(self.trainable_variables, shifts, strict=True):
            variable.assign_add(shift)
        _, gradients = self.gradients(*data)
        for variable, shift in zip(self.trainable_variables, shifts, strict=True):
            variable.assign_sub(shift)
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"value": loss}


class Noisy(CustomStep):
    def train_step(self, data):
        loss, gradients = self.gradients(*data)
        gradients = [1e-6 * g + tf.random.normal(g.shape) for g in gradients]
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"value": loss}


class GradientPenalty(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            with tf.GradientTape() as inner:
                inner.watch(x)
                error = tf.reduce_mean(tf.square(y - self(x)))
            slopes = tf.norm(inner.gradient(error, x), axis=1)
            loss = error + tf.reduce_mean(tf.square(slopes - 1))
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables))
        return {"value": loss}


class AddsTotal(layers.Layer):
    def call(self, x):
        return x + 0.1 * keras.ops.tensordot(x, x, 2)


class Centers(layers.Layer):
    def call(self, x):
        return x - 0.5 * ops.mean(x, axis=0)


class MovingSum(layers.Layer):
    """Keeps a moving average of a sum over the batch, as the codebook of a VQ-VAE does."""

    def __init__(self, is_read):
        super().__init__()
        self.is_read = is_read
        self.average = self.add_weight(shape=(3,), initializer="zeros", trainable=False)

    def call(self, x, training=False):
        result = x - 0.1 * self.average if self.is_read else x
        if training:
            self.average.assign(0.5 * self.average + 0.5 * ops.sum(x, axis=0))
        return result


class ReadsValues(CustomStep):
    def train_step(self, data):
        assert np.isfinite(data[0].numpy()).all()
        loss, gradients = self.gradients(*data)
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"value": loss}


class CountsInPython(keras.Sequential):
    steps = 0

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        self.steps += 1
        return ops.mean(ops.square(y - y_pred)) + 0.05 * self.steps * ops.sum(ops.abs(y_pred))


def root(y, p):
    return ops.sqrt(ops.mean(ops.square(y - p)))


CROSS_ENTROPY = "sparse_categorical_crossentropy"
# For each case: what builds the model, its loss, its data, and whether it runs eagerly.
CASES = {
    "mean": (network, "mse", (X, Y), False),
    "masks": (tagger, CROSS_ENTROPY, (TOKENS, TOKENS), False),
    "masks_eager": (tagger, CROSS_ENTROPY, (TOKENS, TOKENS), True),
    "clipped": (lambda: network(kind=Clipped), "mse", (X, Y), False),
    "clipped_embedding": (lambda: tagger(Clipped), CROSS_ENTROPY, (TOKENS[:14],) * 2, False),
    "clipped_watched": (lambda: convolutional(ClipsWatched), "mse", (X, Y), False),
    "weight_gradient_penalty": (
        lambda: network(kind=PenalizesWeightGradients),
        "mse",
        (X, Y),
        False,
    ),
    "state_in_update": (lambda: network(kind=DividesByMovingLoss), "mse", (X, Y), False),
    "sharpness_aware": (lambda: network(kind=SharpnessAware), "mse", FULL_BATCHES, False),
    "gradient_penalty": (lambda: network(kind=GradientPenalty), None, FULL_BATCHES, False),
    "layers_with_batch_sums": (lambda: network(Centers(), AddsTotal()), "mse", (X, Y), False),
    "state_in_loss": (lambda: network(MovingSum(True)), "mse", (X, Y), False),
    "moving_sum": (lambda: network(MovingSum(False)), "mse", (X[:7], Y[:7]), False),
    "untraceable": (lambda: network(kind=ReadsValues), root, (X, Y), True),
    "python_counter": (lambda: network(kind=CountsInPython), None, (X, Y), True),
    "functions_eagerly": (network, root, (X, Y), False),
    "ctc": (transcriber, keras.losses.CTC(), (TOKENS[:14], TOKENS[:14, :2]), False),
    "scaled_loss": (network, root, (X, Y), False),
    "noise": (
        lambda: network(layers.Dense(400), kind=Noisy),
        "mse",
        (X[:7], Y[:7]),
        False,
    ),
    "private_sgd": (
        lambda: gradient_sources.model_with(gradient_sources.private_sgd, units=200),
        None,
        (X[:7], Y[:7]),
        False,
    ),
}
for source, gradients in gradient_sources.SOURCES.items():
    builder = functools.partial(gradient_sources.model_with, gradients)
    has_short_batch = source in ("divided_afterwards", "by_hand", "clipped_per_example", "map_fn")
    CASES[source] = (builder, None, (X, Y) if has_short_batch else FULL_BATCHES, False)
for source in ("divided_afterwards", "summed_jacobian"):
    CASES[f"{source}_eager"] = (*CASES[source][:-1], True)


def train(name, scope):
    build, loss, data, eagerly = CASES[name]
    keras.utils.set_random_seed(1)
    with scope():
        model = build()
        optimizer = keras.optimizers.SGD(0.2)
        if name == "scaled_loss":
            optimizer = keras.optimizers.LossScaleOptimizer(optimizer)
        model.compile(optimizer, loss, run_eagerly=eagerly)
        model.optimizer.build(model.trainable_variables)
    before = model.get_weights()
    tf.config.run_functions_eagerly(name == "functions_eagerly")
    history = model.fit(*data, batch_size=7, shuffle=False, verbose=0).history
    tf.config.run_functions_eagerly(False)
    changes = [np.ravel(new - old) for new, old in zip(model.get_weights(), before, strict=True)]
    return {"change": np.concatenate(changes).tolist(), "history": history}


def main():
    if strategy is None:
        cases = task.ARGUMENTS["cases"]
        task.write(0, {name: train(name, contextlib.nullcontext) for name in cases})
        return
    results, controller = {}, strategy._controller
    for name in task.ARGUMENTS["cases"]:
        messages = io.StringIO()
        sites, on_traced = [], strategy.extended.tracer.on_traced
        strategy.extended.tracer.on_traced = lambda site: (sites.append(site), on_traced(site))  # noqa: B023
        controller.notices.handled.clear()
        with contextlib.redirect_stderr(messages):
            results[name] = train(name, strategy.scope)
        strategy.extended.tracer.on_traced = on_traced
        exchanges = len(sites[-1].exchanges)
        results[name] |= {"messages": messages.getvalue(), "exchanges": exchanges}
    task.write(strategy.worker_index, results)


main()
