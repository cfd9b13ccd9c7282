"""Trains with unequal shares. The `slow` worker sleeps for each of its examples."""

import functools
import os
import signal
import time
from pathlib import Path

import beside_plain
import keras
import numpy as np
import task
import tensorflow as tf
from beside_plain import STRATEGY
from keras import layers

import tf_syncdist
from tf_syncdist.step.runtime.compilations import Compilations

# On a busy machine, a retrace could take so long that no change would pay in these short calls.
Compilations.new_size_seconds = 0.0

X = np.random.default_rng(0).normal(size=(251, 3)).astype("float32")
Y = X[:, :1] - X[:, 1:2] ** 2
IS_AUTO = STRATEGY and beside_plain.OPTIONS.get("worker_shares") == "auto"
# With automatic shares, the slow worker changes with each `fit`, and so must the shares.
SLOW = [task.ARGUMENTS.get("slow")]
DIRECTORY = Path(task.ARGUMENTS["directory"])
SIZES = {True: [], False: []}


def is_slow():
    return bool(STRATEGY) and SLOW[0] == STRATEGY.worker_index


class Paced(layers.Layer):
    def call(self, inputs, training=False):
        def pace(values):
            SIZES[bool(training)].append(len(values))
            time.sleep(0.03 * len(values) if is_slow() else 0)
            return values

        paced = tf.numpy_function(pace, [inputs], inputs.dtype, stateful=False)
        return tf.ensure_shape(paced, inputs.shape)


class Centered(layers.Layer):
    def call(self, inputs):
        context = tf.distribute.get_replica_context()
        return inputs - context.all_reduce("MEAN", tf.reduce_mean(inputs, 0))

    def compute_output_shape(self, shape):
        return shape


def compiled(*hidden, **options):
    with beside_plain.scope():
        middle = [Paced(), *(make() for make in hidden)]
        model = keras.Sequential([keras.Input((3,)), *middle, layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse", **options)
    return model


def examples(count=60):
    return tf.data.Dataset.from_tensor_slices((X[:count], Y[:count]))


def prepared(count=60):
    return examples(count).shuffle(count, seed=1).map(lambda x, y: (2 * x, y)).batch(12)


def fit(*data, model=None, **options):
    result = beside_plain.fit(model or compiled(), *data, **options)
    result |= {"sizes": SIZES[True][-3:], "is_slow": is_slow()}
    if IS_AUTO:
        SLOW[0] = 1 - SLOW[0]
    return result


def unknown_length():
    model = compiled()

    def recount(epoch, logs):
        # Plain Keras 3.10 also counts the step that finds the end of the input.
        if STRATEGY is None:
            model.optimizer.iterations.assign(5 * (epoch + 1))

    callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=recount)]
    return fit(prepared(59).filter(lambda *_: True), model=model, epochs=6, callbacks=callbacks)


def zipped():
    """Nothing is deferred here, so each worker slices prepared batches."""
    columns = (examples(251).map(lambda *pair, i=i: pair[i]).batch(12) for i in (0, 1))
    return fit(tf.data.Dataset.zip(*columns))


class Batches(keras.utils.PyDataset):
    num_batches = 5

    def __getitem__(self, index):
        return X[12 * index :][:12], Y[12 * index :][:12]


def on_batch():
    model = compiled(metrics=["mae"])
    losses = [float(model.train_on_batch(X[:n], Y[:n])[0]) for n in (12, 7, 1)]
    return beside_plain.trained(model, {"loss": losses})


def inference():
    model, counts = compiled(metrics=["mae"]), []
    result = fit(examples().batch(12), model=model, validation_data=examples(96).batch(4), epochs=1)
    for method in ("evaluate", "predict"):
        counts.append(len(SIZES[False]))
        call = functools.partial(getattr(STRATEGY or keras.Model, method), model)
        result["logs"][method] = np.ravel(call(examples(96).batch(4), verbose=0)).tolist()
    return result | {"batches": np.diff([0, *counts, len(SIZES[False])]).tolist()}


def refusals():
    model, data, options = compiled(), examples().batch(12), tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    errors = []
    for mistake in (
        lambda: model.fit(data.with_options(options)),
        lambda: model.fit(STRATEGY.experimental_distribute_dataset(data)),
        tf.function(lambda: STRATEGY.run(model.train_step, ((tf.constant(X), tf.constant(Y)),))),
    ):
        try:
            mistake()
        except ValueError as error:
            errors.append(str(error))
    return {"errors": errors}


def kill_once(victims):
    marker = DIRECTORY / f"killed.{STRATEGY and STRATEGY.worker_index}"
    if STRATEGY and STRATEGY.worker_index in victims and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def lost_worker():
    kill = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: kill_once([1]))
    return fit(X[:24], Y[:24], batch_size=12, callbacks=[kill])


def rejoining():
    """Each example has a weight that counts its uses. Training ends soon after the restart."""
    with beside_plain.scope():
        counts = layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((12,)), Paced(), counts])
        model.compile(keras.optimizers.SGD(12.0), "mae")
    is_restarted, uses = (DIRECTORY / f"killed.{STRATEGY.worker_index}").exists(), []

    def after_step(batch, logs):
        uses.append(counts.get_weights()[0].ravel())
        if batch == 14:
            kill_once([1])
        if is_restarted and STRATEGY.local_report().contributed > 4:
            model.stop_training = True

    data = tf.data.Dataset.from_tensors((np.eye(12), np.full(12, 1e6))).repeat(10_000)
    watch = keras.callbacks.LambdaCallback(on_train_batch_end=after_step)
    model.fit(data, verbose=0, shuffle=False, callbacks=[watch])
    return {"last_step": np.rint(uses[-1] - uses[-2]).tolist(), "size": SIZES[True][-1]}


def paused():
    """Worker 1 pauses for several steps. A weight of an example counts the steps that use it."""
    with beside_plain.scope():
        counts = layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((600,)), Paced(), counts])
        # This optimizer moves a weight by its learning rate, whatever the size of the gradient.
        model.compile(keras.optimizers.RMSprop(1.0, rho=0.0, epsilon=1e-20), "mae")

    def pause(batch, logs):
        if batch == 25 and STRATEGY.worker_index == 1:
            deadline = time.monotonic() + 60
            while STRATEGY.report().rounds < 32 and time.monotonic() < deadline:
                time.sleep(0.02)
        if batch >= 32 and STRATEGY.worker_index == 0 and SIZES[True][-1] == 12:
            # By itself, this worker could end the epoch before worker 1 has caught up.
            time.sleep(0.3)

    data = tf.data.Dataset.range(600).map(lambda n: (tf.one_hot(n, 600), 1e6)).batch(12)
    watch = keras.callbacks.LambdaCallback(on_train_batch_end=pause)
    model.fit(data.prefetch(4), verbose=0, shuffle=False, callbacks=[watch])
    return {"uses": np.rint(counts.get_weights()[0].ravel()).tolist(), "size": SIZES[True][-1]}


class Full(layers.Layer):
    """Runs out of memory in the backward pass of more than 6 examples."""

    def call(self, inputs):
        def allocate(gradient):
            if len(gradient) > 6:
                # Meanwhile, TensorFlow executes all that does not depend on this gradient.
                time.sleep(0.3)
                raise MemoryError
            return gradient

        def backward(gradient):
            checked = tf.numpy_function(allocate, [gradient], gradient.dtype, stateful=False)
            return tf.ensure_shape(checked, gradient.shape)

        return tf.custom_gradient(lambda x: (tf.identity(x), backward))(inputs)

    def compute_output_shape(self, shape):
        return shape


class Counted(layers.Layer):
    """Counts the forward passes in a metric, which is complete before the backward pass fails."""

    def __init__(self):
        super().__init__()
        self.steps = keras.metrics.Sum(name="steps")

    def call(self, inputs):
        self.steps.update_state(1.0)
        return inputs

    def compute_output_shape(self, shape):
        return shape


def full_memory():
    """The step has completed an all-reduce when it fails, and may have sent some gradients."""
    normalization = functools.partial(layers.BatchNormalization, synchronized=True)
    dense = functools.partial(layers.Dense, 4)
    model = compiled(Counted, dense, Full, normalization, dense)
    return fit(prepared(240), model=model) | {"updates": int(model.optimizer.iterations.numpy())}


def resumed():
    def stop(epoch, logs):
        if epoch == task.ARGUMENTS.get("stops_in"):
            task.meet(STRATEGY, "stop")
            kill_once([0, 1])

    directory = task.ARGUMENTS.get("backups")
    backups = [tf_syncdist.callbacks.BackupAndRestore(directory)] if directory else []
    stopper = keras.callbacks.LambdaCallback(on_epoch_begin=stop)
    return fit(prepared(), epochs=4, callbacks=[*backups, stopper])


def batch_statistics():
    """Both layers all-reduce in the forward pass. The ReLU keeps the second mean from being 0."""
    normalization = functools.partial(layers.BatchNormalization, synchronized=True)
    model = compiled(lambda: layers.Dense(4, "tanh"), normalization, layers.ReLU, Centered)
    return fit(prepared(59), model=model)


beside_plain.main(
    {
        "arrays": lambda: fit(X[:49], Y[:49], model=compiled(metrics=["mae"]), batch_size=12),
        "long_arrays": lambda: fit(X, Y, batch_size=12),
        "long_prepared": lambda: fit(prepared(251)),
        "zipped": zipped,
        "continued": lambda: fit(prepared(180), steps_per_epoch=5, epochs=6),
        "repeated": lambda: fit(prepared(84).repeat(), steps_per_epoch=30, epochs=1),
        "unknown_length": unknown_length,
        "py_dataset": lambda: fit(Batches(), steps_per_epoch=5, epochs=6),
        "generator": lambda: fit((Batches()[n % 20] for n in range(32)), steps_per_epoch=15),
        "executions": lambda: fit(prepared(84), model=compiled(steps_per_execution=3), epochs=5),
        "empty_piece": lambda: fit(
            examples(25).batch(12).repeat(),
            model=compiled(steps_per_execution=4),
            steps_per_epoch=4,
        ),
        "batch_statistics": batch_statistics,
    }
    | {f.__name__: f for f in (on_batch, inference, refusals, lost_worker, rejoining, resumed)}
    | {f.__name__: f for f in (paused, full_memory)}
)
