"""Trains ordinary programs with 2.6 MB of gradients as on two hosts, with or without overlap."""

import json
import os
import sys

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.control.job_state import JobState
from tf_syncdist.propagation import FifoPropagation
from tf_syncdist.step.stages.step_cutter import StepCutter
from tf_syncdist.strategies import replica_options

if task.ARGUMENTS.get("one_core"):
    cores = sorted(os.sched_getaffinity(0))
    index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
    os.sched_setaffinity(0, {cores[index % len(cores)]})

L = keras.layers
BATCH_SIZE, STEPS, EPOCHS, WIDTH, WORDS = 16, 6, 2, 400, 50

# The job's own choice depends on the machine's speed. A fixed sequence has all transitions instead.
JobState.is_layered = lambda _, step: step % 5 > 0
# Loopback addresses count as one host.
replica_options.spans_hosts = lambda role: True
strategy = tf_syncdist.SyncReplicasStrategy(
    propagation=FifoPropagation(overlap=False) if task.ARGUMENTS.get("serial") else None,
    transport="tcp",
    synchronize_batch_norm=False,
    **{name: value for name, value in task.patience().items() if name != "bucket_bytes"},
)
controller = strategy._controller
generator = np.random.default_rng(0)
x = generator.integers(1, WORDS, (BATCH_SIZE * STEPS, 4), dtype=np.int32)
x[::3, 2:] = 0
y = (x / WORDS).astype("float32")[..., None]


class Noise(L.Layer):
    """Draws from an operation's own state, which a second trace would restart."""

    supports_masking = True

    def call(self, inputs):
        return inputs + tf.random.normal(tf.shape(inputs), stddev=0.01)


class ReadsWeights(L.Layer):
    """Reads another layer's kernel in Python, starting at the fifth step."""

    def __init__(self, layer):
        super().__init__()
        self.read, self.calls = lambda: layer.kernel.numpy(), 0

    def _value(self):
        self.calls += 1
        return np.float32(self.read()[0, 0] if self.calls > 4 else 0)

    def call(self, inputs):
        return inputs + tf.ensure_shape(tf.numpy_function(self._value, [], tf.float32), ())


class TwoUpdates(keras.Sequential):
    def train_step(self, data):
        super().train_step(data)
        return super().train_step(data)


def build(*extra, masks=False, kind=keras.Sequential, first=None, optimizer=None, **compiling):
    with strategy.scope():
        hidden = [first or L.Dense(WIDTH)]
        # The time to trace a step grows with the number of variables.
        hidden += [L.Dense(WIDTH, "tanh", use_bias=False) for _ in range(3)]
        embedding = L.Embedding(WORDS, WIDTH, mask_zero=masks)
        model = kind([keras.Input((4,), dtype="int32"), embedding, *hidden, *extra, L.Dense(1)])
        model.compile((optimizer or adamw)(), "mse", **compiling)
    return model


def adamw(**arguments):
    schedule = keras.optimizers.schedules.CosineDecay(1e-3, STEPS * EPOCHS)
    return keras.optimizers.AdamW(schedule, weight_decay=0.1, **arguments)


def fit(model, data=None, after_step=lambda: 0.0):
    """Trains; returns the weights, what `after_step` saw, and each step's schedule and deferral."""
    seen, layered, deferred, unlike_replay = [], [], [], []

    def look(*_, **__):
        layered.append(controller.step.is_layered)
        deferred.append(controller.step.previous is not None)
        unlike_replay.append(controller.step.site.unlike_replay)
        seen.append(float(after_step()))

    data = tf.data.Dataset.from_tensor_slices((x, y)).batch(BATCH_SIZE) if data is None else data
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=look)
    history = model.fit(data, epochs=EPOCHS, shuffle=False, verbose=0, callbacks=[callback])
    return {
        **task.hashes(model),
        "loss": history.history["loss"],
        "sample": [float(np.ravel(w)[0]) for w in model.get_weights()],
        "seen": seen,
        "layered": sum(layered),
        "deferred": sum(deferred),
        "all_reduces": len(controller.all_reduces.last_plans),
        "unlike_replay": unlike_replay[-1],
    }


def unknown_length():
    data = tf.data.Dataset.from_tensor_slices((x, y)).filter(lambda *_: True).batch(BATCH_SIZE)
    return fit(build(), data)


def optimizer_state():
    model = build()
    with strategy.scope():
        model.optimizer.build(model.trainable_variables)
    moment = model.optimizer.variables[-1]
    return fit(model, after_step=tf.function(lambda: tf.reduce_sum(moment.value)))


def python_read():
    first = L.Dense(WIDTH)
    # Without weight decay, nothing writes the kernel before the gradients are complete.
    return fit(build(ReadsWeights(first), first=first, optimizer=keras.optimizers.Adam))


def loss_scaling():
    # The first steps overflow.
    def scaled():
        return keras.optimizers.LossScaleOptimizer(adamw(), initial_scale=2.0**22)

    model = build(L.Dense(8, dtype="mixed_float16"), optimizer=scaled)
    result = fit(model) | {"updates": int(model.optimizer.inner_optimizer.iterations.numpy())}
    return result | {"trained": strategy.report().examples[-1].trained / BATCH_SIZE}


def compiled():
    segments, as_function = [], StepCutter.as_function
    StepCutter.as_function = lambda *args, **how: segments.append(1) or as_function(*args, **how)
    model = build(L.BatchNormalization(), L.Dropout(0.1), jit_compile=True, optimizer=sgd)
    # The last batch is short.
    data = tf.data.Dataset.from_tensor_slices((x[:-4], y[:-4])).batch(BATCH_SIZE)
    return fit(model, data) | {"segments": len(segments)}


def sgd():
    return keras.optimizers.SGD(1e-4, momentum=0.9)


CASES = {
    "random_masked": lambda: fit(build(Noise(), L.Dropout(0.1), masks=True)),
    "unknown_length": unknown_length,
    "optimizer_state": optimizer_state,
    "python_read": python_read,
    "clipnorm": lambda: fit(build(optimizer=lambda: adamw(global_clipnorm=0.1))),
    "loss_scaling": loss_scaling,
    "two_updates": lambda: fit(build(kind=TwoUpdates)),
    "compiled": compiled,
}
results = {}
for number, (name, train) in enumerate(CASES.items()):
    if name not in task.ARGUMENTS.get("only", CASES):
        continue
    print(f"begins: {name}", file=sys.stderr, flush=True)
    keras.utils.set_random_seed(number)
    results[name] = train()
task.meet(strategy, "end")
task.write(strategy.worker_index, results)
