"""Trains several models. In each `fit`, the last worker is suspended for a few steps, or killed."""

import os
import signal
import threading
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCH, STEPS, WIDTH = 24, 14, 6
STOPS_AFTER, CONTINUES_AFTER = 2, 7
DIRECTORY = Path(task.ARGUMENTS["directory"])
CHOSEN = task.ARGUMENTS.get("cases", ())
RANDOM = np.random.default_rng(0)
# The last batch is short.
X = RANDOM.normal(size=(BATCH * STEPS - 5, WIDTH)).astype("float32")
Y = RANDOM.normal(size=(len(X), 1)).astype("float32")

strategy = None
if "TF_CONFIG" in os.environ:
    # A lack of memory is raised by Python code, which the analysis of the step cannot follow.
    options = task.PATIENCE | {"detection_seconds": 1.0, "exact": "memory" not in CHOSEN}
    if task.ARGUMENTS.get("defers"):
        del options["bucket_bytes"]
        options["propagation"] = tf_syncdist.propagation.PriorityPropagation()
    strategy = tf_syncdist.SyncReplicasStrategy(**options)
INDEX = strategy.worker_index if strategy else 0
IS_VICTIM = bool(strategy) and INDEX == strategy.num_workers - 1


def suspend():
    (DIRECTORY / "victim").write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGSTOP)


def continue_victim():
    os.kill(int((DIRECTORY / "victim").read_text()), signal.SIGCONT)


def suspend_until_evicted():
    """The job cannot reach the step at which worker 0 would continue this worker."""
    suspend()


def continue_when_evicted():
    deadline, state = time.monotonic() + 100, strategy._member.session
    while len(state.job_state.members) == 3 and time.monotonic() < deadline:
        time.sleep(0.02)
    time.sleep(1.0)
    continue_victim()


class Absence(keras.callbacks.Callback):
    """Worker 0 continues the suspended worker, and then waits for it after each step."""

    def __init__(self, name, stop):
        super().__init__()
        self._name, self._stop = name, stop
        self._steps = 0

    def on_train_batch_end(self, batch, logs=None):
        before, self._steps = self._steps, batch + 1
        if IS_VICTIM and before <= STOPS_AFTER < self._steps:
            self._stop()
        elif strategy and INDEX == 0 and batch == 1 and self._stop is suspend_until_evicted:
            threading.Thread(target=continue_when_evicted, daemon=True).start()
        if strategy and CONTINUES_AFTER < self._steps:
            # The worker must return within the epoch, to show that it has the job's metrics.
            marker = DIRECTORY / f"{self._name}.reached.{batch}"
            if IS_VICTIM:
                marker.touch()
            elif INDEX == 0 and self._stop is not kill:
                continue_victim()
                deadline = time.monotonic() + 100
                while not marker.exists() and time.monotonic() < deadline:
                    time.sleep(0.02)


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def suspend_before_sending():
    """The worker computes the next step, and must then replay its repetition."""
    session = strategy._member.session
    send = session.send

    def send_late(*args):
        session.send = send
        suspend()
        send(*args)

    session.send = send_late


def suspend_within_all_reduce():
    """In the next step, the first layer's gradient is sent, but not that of the last layer."""
    session = strategy._member.session
    send = session.send

    def send_late(step, index, plan, arrays, buckets, *args):
        held.append((step, index, plan, dict(arrays), buckets, *args))
        if plan.buckets[-1] in buckets:
            send(step, index, plan, arrays, plan.buckets[-1:], *args)
            time.sleep(0.5)
            suspend()
            session.send = send
            for arguments in held:
                send(*arguments)

    held, session.send = [], send_late


class Counter(keras.layers.Layer):
    def build(self, shape):
        self.steps = self.add_weight(shape=(), initializer="zeros", trainable=False)

    def call(self, x, training=False):
        if training:
            self.steps.assign_add(1.0)
        return x


class SmallDevice(keras.layers.Layer):
    """On worker 0, the backward pass fails for more than a third of a batch."""

    def __init__(self, error):
        super().__init__()
        self.error = error

    def allocate(self, gradient):
        devices = len(strategy.extended.worker_devices) if strategy else 0
        if INDEX == 0 and len(gradient) * devices > BATCH // 3:
            raise self.error("out of memory")
        return gradient

    def call(self, x):
        def backward(gradient):
            checked = tf.numpy_function(self.allocate, [gradient], gradient.dtype, stateful=False)
            return tf.ensure_shape(checked, gradient.shape)

        return tf.custom_gradient(lambda x: (tf.identity(x), backward))(x)

    def compute_output_shape(self, shape):
        return shape


class Linear(keras.layers.Layer):
    """It fills a bucket, so a model of several is updated layer by layer."""

    def build(self, shape):
        self.kernel = self.add_weight(shape=(WIDTH, 100_000), initializer="zeros")

    def call(self, x):
        offset = keras.ops.mean(x[:, :WIDTH] @ self.kernel, axis=1, keepdims=True)
        return keras.ops.concatenate([x[:, :WIDTH], x[:, WIDTH:] + offset], axis=1)


class TwoUpdates(keras.Model):
    """Like a GAN, whose second all-reduce follows the first update."""

    def __init__(self):
        super().__init__()
        self.parts = [keras.layers.Dense(1), keras.layers.Dense(1)]
        self.optimizers = [keras.optimizers.Adam(0.01), keras.optimizers.Adam(0.01)]
        for part, optimizer in zip(self.parts, self.optimizers, strict=True):
            part.build((None, WIDTH))
            optimizer.build(part.trainable_variables)

    def call(self, x):
        return self.parts[0](x) + self.parts[1](x)

    def train_step(self, data):
        for part, optimizer in zip(self.parts, self.optimizers, strict=True):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
            optimizer.apply(tape.gradient(loss, part.trainable_variables), part.trainable_variables)
        return {"updates": 2.0}


def mlp(*middle, optimizer=None, **options):
    layers = [keras.Input((WIDTH,)), keras.layers.Dense(8, "tanh"), *middle, keras.layers.Dense(1)]
    model = keras.Sequential(layers)
    optimizer = optimizer or keras.optimizers.AdamW(0.01, weight_decay=0.1)
    model.compile(optimizer, "mse", metrics=["mae"], **options)
    return model


def linear():
    padded = keras.layers.ZeroPadding1D((0, 1))
    inputs = keras.Input((WIDTH,))
    x = keras.layers.Flatten()(padded(keras.layers.Reshape((WIDTH, 1))(inputs)))
    model = keras.Model(inputs, Linear()(Linear()(Linear()(x)))[:, WIDTH:])
    model.compile(keras.optimizers.SGD(1e4, momentum=0.5), "mse")
    return model


def two_updates():
    model = TwoUpdates()
    model.compile()
    return model


def accumulating(*middle):
    return mlp(*middle, optimizer=keras.optimizers.Adam(0.01, gradient_accumulation_steps=2))


def scaling(*middle):
    return mlp(*middle, optimizer=keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1)))


def examples():
    return tf.data.Dataset.from_tensor_slices((X, Y)).map(lambda x, y: (x * 2, y), 2)


def cached():
    return examples().batch(BATCH).map(lambda x, y: (x + 1, y)).cache().prefetch(2)


def zipped():
    padded = examples().map(lambda x, y: x).padded_batch(BATCH, [WIDTH])
    return tf.data.Dataset.zip(padded, tf.data.Dataset.from_tensor_slices(Y).batch(BATCH))


def generator():
    return ((X[n : n + BATCH], Y[n : n + BATCH]) for n in range(0, len(X), BATCH))


def own_data():
    def of_worker(context):
        count = context.num_input_pipelines
        rows = tf.data.Dataset.from_tensor_slices((X[:288], Y[:288]))
        return rows.shard(count, context.input_pipeline_id).batch(BATCH // count)

    if strategy is None:
        return of_worker(tf.distribute.InputContext())
    return strategy.distribute_datasets_from_function(of_worker)


def synchronized():
    return keras.layers.BatchNormalization(momentum=0.5, synchronized=True)


# The model, the input unless it is the arrays, and how the last worker stops.
CASES = {
    "state": (lambda: mlp(Counter(), synchronized()), cached, suspend),
    "accumulation": (accumulating, zipped, suspend),
    "accumulation_with_all_reduces": (lambda: accumulating(synchronized()), None, suspend),
    "xla": (lambda: mlp(jit_compile=True, steps_per_execution=2), None, suspend),
    "loss_scale": (scaling, generator, suspend),
    "eager": (lambda: mlp(run_eagerly=True), None, suspend_before_sending),
    "two_updates": (two_updates, None, suspend),
    "memory": (lambda: scaling(SmallDevice(MemoryError)), None, suspend),
    "memory_with_accumulation": (lambda: accumulating(SmallDevice(RuntimeError)), None, suspend),
    "memory_without_passes": (
        lambda: mlp(SmallDevice(MemoryError), synchronized()),
        None,
        suspend_until_evicted,
    ),
    "own_data": (mlp, own_data, suspend_until_evicted),
    "plain": (mlp, None, suspend),
    "partly_applied": (linear, None, suspend_within_all_reduce),
    "killed": (mlp, None, kill),
}


def train(name):
    make_model, make_data, stop = CASES[name]
    keras.utils.set_random_seed(0)
    with (strategy or tf.distribute.get_strategy()).scope():
        model = make_model()
    # The schedule shows whether a repeated update keeps the learning rate of its own step.
    rate = model.optimizer.learning_rate
    decay = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: rate.assign(0.1 / (batch + 2))
    )
    callbacks = [Absence(name, stop), *[decay] * (name == "plain")]
    data = {"x": make_data()} if make_data else {"x": X, "y": Y, "batch_size": BATCH}
    history = model.fit(**data, shuffle=False, callbacks=callbacks, verbose=0)
    return {
        "weights": [w.reshape(-1)[:50].tolist() for w in model.get_weights()],
        "sha256": tf_syncdist.variables_sha256(model.trainable_variables),
        "iterations": int(model.optimizer.iterations),
        "logs": history.history,
    }


results = {}
for case in CHOSEN or CASES:
    print("CASE", case, flush=True)
    results[case] = train(case)
    if strategy:
        results[case]["left_out"] = strategy.report().examples[-1].fraction
    task.write(INDEX, results)
