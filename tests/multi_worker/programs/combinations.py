"""Trains one small model for each feature in `tests/capabilities/combinations.py`."""

import contextlib
import functools

import beside_plain
import keras
import numpy as np
import task
import tensorflow as tf
from beside_plain import fit, scope, trained
from keras import layers, ops

import tf_syncdist
from tf_syncdist.data.batches import rotation

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(16, 4)).astype("float32"), RANDOM.normal(size=(16, 1)).astype("float32")
IDS = RANDOM.integers(1, 4, (16, 4)) * (np.arange(4) <= RANDOM.integers(0, 4, (16, 1)))
# `partial=True` requires it.
ACCUMULATION = task.ARGUMENTS.get("accumulation")
HAS_STRAGGLER = task.ARGUMENTS.get("has_straggler")
if HAS_STRAGGLER:
    # Otherwise each `fit` would start with another assignment of batch pieces to workers.
    rotation.aperiodic = lambda number, count: 0


def sgd(**options):
    return keras.optimizers.SGD(0.05, **{"gradient_accumulation_steps": ACCUMULATION} | options)


def compiled(*middle, inputs=None, kind=keras.Sequential, loss="mse", optimizer=sgd, **options):
    options.setdefault("jit_compile", task.ARGUMENTS.get("jit_compile", False))
    with scope():
        first = inputs() if inputs else keras.Input((4,))
        model = kind([first, *(make() for make in middle), layers.Dense(1)])
        model.compile(optimizer(), loss, **options)
    return model


class Straggle(keras.callbacks.Callback):
    """Keeps worker 2 from starting the second step until the other workers have completed it."""

    def on_train_batch_begin(self, batch, logs=None):
        if batch == 1 and beside_plain.STRATEGY.worker_index == 2:
            task.meet(beside_plain.STRATEGY, self.model.name)

    def on_train_batch_end(self, batch, logs=None):
        if batch == 1 and beside_plain.STRATEGY.worker_index != 2:
            task.meet(beside_plain.STRATEGY, self.model.name)


def fit_with_straggler(model, x, y):
    """Trains two steps whose result does not depend on timing, although each drops a gradient.

    Any worker may be last in the first step, so all get the same examples. In the second step, each
    has its own, and worker 2 is late. Plain Keras gets only the examples of workers 0 and 1.
    """
    a, b, c, d = np.arange(16).reshape(4, 4)
    if beside_plain.STRATEGY:
        rows, callbacks = np.concatenate([a, a, a, b, c, d]), [Straggle()]
    else:
        rows, callbacks = np.concatenate([a, a, b, c]), []
    x, y = tf.gather(x, rows), y[rows]
    return fit(model, x, y, batch_size=8, epochs=1, steps_per_epoch=2, callbacks=callbacks)


def train(*middle, x=X, y=Y, **options):
    model = compiled(*middle, **options)
    if HAS_STRAGGLER:
        return fit_with_straggler(model, x, y)
    # With `partial=True`, only the first update is certain to contain all microbatches.
    return fit(model, x, y, batch_size=8, epochs=1)


def ranking(y, p):
    return ops.mean(ops.square(ops.cumsum(y - p, axis=0)))


def own_step(loss=lambda y, p: ops.mean((y - p) ** 2), change=lambda gradients: gradients):
    class Model(keras.Sequential):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                value = loss(data[1], self(data[0], training=True))
            gradients = change(tape.gradient(value, self.trainable_variables))
            self.optimizer.apply(gradients, self.trainable_variables)
            return {"loss": value}

    return train(kind=Model)


def spread(y, p):
    return ops.std(y - p)


def stateful_rnn():
    strategy = beside_plain.STRATEGY
    # Reading `num_replicas_in_sync` would affect the analysis of the cases that follow.
    size = max(1, 8 // (strategy.num_replicas_in_job if strategy else 1))
    inputs = functools.partial(keras.Input, (4, 1), size)
    return train(lambda: layers.SimpleRNN(2, stateful=True), inputs=inputs, x=X[..., None])


def two_optimizers():
    class Model(keras.Sequential):
        def compile(self, *args, **kwargs):
            super().compile(*args, **kwargs)
            self.second = sgd()
            # Keras would otherwise decide for which variables the first one has state.
            self.optimizer.build(self.trainable_variables[:1])

        def train_step(self, data):
            with tf.GradientTape() as tape:
                loss = ops.mean((data[1] - self(data[0])) ** 2)
            kernel, bias = self.trainable_variables
            of_kernel, of_bias = tape.gradient(loss, [kernel, bias])
            self.optimizer.apply([of_kernel], [kernel])
            self.second.apply([of_bias], [bias])
            return {"loss": loss}

    return train(kind=Model)


class Warming(layers.Layer):
    def build(self, shape):
        self.steps = self.add_weight(shape=(), initializer="zeros", trainable=False)

    def call(self, x):
        self.steps.assign_add(1.0)
        return x * self.steps


class Pooling(layers.Layer):
    def call(self, x):
        return tf.reduce_sum(x, axis=1)[:, None]

    def compute_output_spec(self, x):
        return keras.KerasTensor((None, 1))


def ragged_input():
    x = tf.RaggedTensor.from_tensor(X, lengths=(IDS > 0).sum(1))
    return train(Pooling, inputs=lambda: keras.Input((None,), ragged=True), x=x)


def train_on_batch():
    model = compiled()
    losses = [float(model.train_on_batch(X[n : n + 8], Y[n : n + 8])) for n in (0, 8)]
    return trained(model, {"loss": losses})


FEATURES = {
    "masked_loss": lambda: train(
        lambda: layers.Embedding(4, 2, mask_zero=True), x=IDS, y=X[..., None]
    ),
    "nonlinear_loss": lambda: train(loss=lambda y, p: ops.sqrt(ops.mean((y - p) ** 2))),
    "contrastive_loss": lambda: train(loss=ranking),
    "gather_batch": lambda: own_step(lambda y, p: ranking(*tf_syncdist.gather_batch((y, p)))),
    "synchronized_normalization": lambda: train(
        lambda: layers.Dense(2), lambda: layers.BatchNormalization(synchronized=True)
    ),
    "whole_batch_metric": lambda: train(metrics=[spread]),
    "stateful_rnn": stateful_rnn,
    "changed_gradients": lambda: own_step(change=lambda all: tf.clip_by_global_norm(all, 0.1)[0]),
    "loss_scaling": lambda: train(optimizer=lambda: keras.optimizers.LossScaleOptimizer(sgd())),
    "global_clipnorm": lambda: train(optimizer=lambda: sgd(global_clipnorm=0.1)),
    "accumulation": lambda: train(optimizer=lambda: sgd(gradient_accumulation_steps=2)),
    "constraint": lambda: train(lambda: layers.Dense(2, kernel_constraint="unit_norm")),
    "two_optimizers": two_optimizers,
    "other_write": lambda: train(Warming),
    "sparse_gradients": lambda: train(lambda: layers.Embedding(50, 2), layers.Flatten, x=IDS),
    "ragged_input": ragged_input,
    "float8": lambda: train(lambda: layers.Dense(2, dtype="float8_from_float32")),
    "train_on_batch": train_on_batch,
    "run_eagerly": lambda: train(run_eagerly=True, jit_compile=False),
}


def uneven(*middle, x=X, validation_data=None, **options):
    """Trains on batches of 7, 7 and 2, the last of which leaves replicas without an example."""
    return fit(compiled(*middle, **options), x, Y, batch_size=7, validation_data=validation_data)


class Interrupt(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if batch == 1:
            raise InterruptedError


def resumed():
    """Resumes after the first step, whose gradient is still in the accumulators."""
    if beside_plain.STRATEGY is None:
        return uneven(optimizer=ACCUMULATING)
    for interrupts in ([Interrupt()], []):
        backup = tf_syncdist.callbacks.BackupAndRestore("backup", save_freq=1)
        with contextlib.suppress(InterruptedError):
            return fit(
                compiled(optimizer=ACCUMULATING),
                X,
                Y,
                batch_size=7,
                callbacks=[backup, *interrupts],
            )


def idle_device():
    """Evaluates a last batch of one example, so that the other device's mean loss is NaN."""
    model = compiled(loss=lambda y, p: ops.mean((y - p) ** 2), jit_compile=False)
    return trained(model, {"loss": model.evaluate(X, Y, batch_size=15, verbose=0)})


def device_state():
    model = compiled(layers.BatchNormalization, lambda: layers.Dropout(0.5))
    model.fit(X, Y, batch_size=8, verbose=0)
    copies = beside_plain.STRATEGY.experimental_local_results
    variables = {
        "means": model.layers[0].moving_mean,
        "seeds": model.layers[1].seed_generator.state,
    }
    return {name: [c.numpy().tolist() for c in copies(v.value)] for name, v in variables.items()}


def outside_variable():
    factor = tf.Variable(2.0)
    return train(loss=lambda y, p: factor * (y - p) ** 2)


ACCUMULATING = functools.partial(sgd, gradient_accumulation_steps=2, global_clipnorm=1.0)
TABLE = (lambda: layers.Embedding(64, 2), layers.Flatten)
UNIQUE_IDS = np.arange(64, dtype="int32").reshape(16, 4)
ON_DEVICES = {
    "adam": lambda: uneven(
        optimizer=lambda: keras.optimizers.AdamW(0.01, epsilon=1e-3),
        metrics=["mae"],
        validation_data=tf.data.Dataset.from_tensor_slices((X, Y)).batch(15),
    ),
    "sparse_adagrad": lambda: uneven(
        *TABLE, x=UNIQUE_IDS, optimizer=lambda: keras.optimizers.Adagrad(0.1)
    ),
    "scaled_accumulation": lambda: uneven(
        *TABLE, x=IDS, optimizer=lambda: keras.optimizers.LossScaleOptimizer(ACCUMULATING())
    ),
    "executions": lambda: uneven(
        steps_per_execution=2, optimizer=lambda: keras.optimizers.RMSprop(0.01)
    ),
    "resumed": resumed,
    "idle_device": idle_device,
    "device_state": device_state,
    "outside_variable": outside_variable,
}


class MaskedStep(keras.Sequential):
    """Divides by the number of tokens, which is NaN without any, and clips its gradients."""

    def train_step(self, data):
        ids, labels = data
        with tf.GradientTape() as tape:
            mask = tf.cast(ids > 0, tf.float32)[..., None]
            loss = tf.reduce_sum(mask * (self(ids) - labels) ** 2) / tf.reduce_sum(mask)
        gradients = list(map(tf.convert_to_tensor, tape.gradient(loss, self.trainable_variables)))
        self.optimizer.apply(tf.clip_by_global_norm(gradients, 0.1)[0], self.trainable_variables)
        return {"loss": loss}


def weighted_mean():
    """Trains on batches of 7, 7, 1 and 1. The weights exceed float16, but the last one is zero."""
    model = compiled(
        lambda: layers.Dense(2, kernel_regularizer="l2"),
        loss=keras.losses.MeanSquaredError("mean_with_sample_weight"),
    )
    weights = 1e6 * np.arange(15, -1, -1, dtype="float32")
    data = tf.data.Dataset.from_tensor_slices((X, Y, weights))
    return fit(model, data.take(15).batch(7).concatenate(data.skip(15).batch(7)), epochs=1)


def masked_own_step():
    # Worker 0's part of the second step with a straggler has no tokens.
    ids = np.where(np.arange(16)[:, None] // 4 == 1, 0, IDS)
    table = functools.partial(layers.Embedding, 4, 2, mask_zero=True)
    return train(table, x=ids, y=X[..., None], kind=MaskedStep, run_eagerly=True)


UNDER_CUTOFFS = {"masked_own_step": masked_own_step, "weighted_mean": weighted_mean}


def catching(case):
    try:
        return case()
    except ValueError as error:
        return {"error": str(error)}


CASES = FEATURES | ON_DEVICES | UNDER_CUTOFFS
beside_plain.main({name: functools.partial(catching, case) for name, case in CASES.items()})
