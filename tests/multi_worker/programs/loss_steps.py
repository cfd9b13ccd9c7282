"""Takes drawn training steps on several devices or workers, and compares each with plain Keras.

The arguments are "first" and "count" (the seeds), and optionally "devices", "rows", "xla",
"float16", "priority", "backup_workers" and "options" (of the strategy).
"""

import contextlib
import io
import traceback

import keras
import loss_grammar as grammar
import numpy as np
import task
import tensorflow as tf

from tf_syncdist.propagation import PriorityPropagation

# The replicas have parts of different sizes, unless their number divides the rows.
ROWS = task.ARGUMENTS.get("rows", 12)
DEVICES = task.ARGUMENTS.get("devices", 1)
XLA, FLOAT16 = (task.ARGUMENTS.get(name, False) for name in ("xla", "float16"))
TOLERANCE = 1e-2 if FLOAT16 else 1e-3
# Two steps, so that schedules change.
STEPS = 2

(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * DEVICES)
OPTIONS = task.ARGUMENTS.get("options", {})
if task.ARGUMENTS.get("priority"):
    OPTIONS["propagation"] = PriorityPropagation()
strategy = task.sync_replicas(print_report=False, **OPTIONS)
grammar.ReplicaNumbers.count = strategy.num_replicas_in_sync
grammar.ReplicaNumbers.global_batch_size = 4 * strategy.num_replicas_in_sync

random = np.random.default_rng(0)
X = random.normal(size=(ROWS, 4)).astype("float32")
Y = random.normal(size=(ROWS, grammar.OUTPUTS)).astype("float32")
if task.ARGUMENTS.get("backup_workers"):
    # With equal parts, it does not matter which workers are in time.
    PARTS = strategy.num_replicas_in_sync
    X, Y = (np.tile(values[: ROWS // PARTS], (PARTS, 1)) for values in (X, Y))
# On a busy machine, TensorFlow may wait a minute for the thread that tunes a dataset.
UNTUNED = tf.data.Options()
UNTUNED.autotune.enabled = False
BATCH = tf.data.Dataset.from_tensors((X, Y)).with_options(UNTUNED)
LOSSES = grammar.LOSSES | grammar.WHOLE_BATCH_LOSSES


class AddsLoss(keras.layers.Layer):
    def __init__(self, added):
        super().__init__()
        self.added = added

    def call(self, values):
        self.add_loss(self.added(values))
        return values


class DrawnModel(keras.Sequential):
    def loss_of(self, number, y, p):
        loss = LOSSES[self.form.losses[number]](y, p)
        regularizer = grammar.REGULARIZERS[self.form.regularizer]
        if regularizer is None:
            return loss
        trained = self.trainable_variables[-1][0]
        step = tf.cast(self.optimizer.iterations, tf.float32)
        return grammar.COMBINATIONS[self.form.combination](loss, regularizer(self), trained, step)


class CustomStep(DrawnModel):
    def train_step(self, data):
        x, y = data[:2]
        form, variables, losses, scaled, tapes = self.form, self.trainable_variables, [], [], []
        for number in range(form.optimizers):
            if number < form.tapes:
                with tf.GradientTape(persistent=True) as tape:
                    p = self(x, training=True)
                    if form.tapes == 1 and form.optimizers == 2:
                        losses = [self.loss_of(n, y, p) for n in range(2)]
                    else:
                        losses.append(self.loss_of(number, y, p))
                    scaled += map(self.optimizer.scale_loss, losses[len(scaled) :])
            tapes.append(tape)
        groups = [variables] if form.optimizers == 1 else [variables[:2], variables[2:]]
        found = [t.gradient(v, group) for t, v, group in zip(tapes, scaled, groups, strict=True)]
        optimizers = (self.optimizer, self.second)
        for optimizer, gradients, group in zip(optimizers, found, groups, strict=False):
            gradients = grammar.GRADIENT_CHANGES[form.gradients](gradients, group)
            optimizer.apply_gradients(zip(gradients, group, strict=True))
        return {"logged": tf.reduce_sum(losses[0])}


class CustomLoss(DrawnModel):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return self.loss_of(0, y, y_pred)


def new_optimizer():
    inner = keras.optimizers.SGD(0.02)
    return keras.optimizers.LossScaleOptimizer(inner, initial_scale=64.0) if FLOAT16 else inner


def weights_of(model):
    return np.concatenate([np.ravel(w) for w in model.get_weights()])


def train(form):
    """Returns the weights before and after training, and the first logged loss."""
    kind = {"train_step": CustomStep, "compute_loss": CustomLoss, "compile": keras.Sequential}
    options = {form.layer_regularizer: "l2"} if form.layer_regularizer else {}
    dtype = "mixed_float16" if FLOAT16 else None
    if FLOAT16:
        # Keras cannot add a float16 activity loss to the others.
        options.pop("activity_regularizer", None)
    layers = [keras.Input((4,)), dense(5, activation="tanh", dtype=dtype, **options)]
    if (added := grammar.ADDED_LOSSES[form.added]) is not None:
        layers.append(AddsLoss(added))
    model = kind[form.place]([*layers, dense(grammar.OUTPUTS)])
    model.form, model.second = form, new_optimizer()
    loss = LOSSES[form.losses[0]] if form.place == "compile" else None
    compiles = XLA and not form.eagerly
    model.compile(new_optimizer(), loss, run_eagerly=form.eagerly, jit_compile=compiles)
    before = weights_of(model)
    if form.method == "train_on_batch":
        logs = [model.train_on_batch(X, Y, return_dict=True) for _ in range(STEPS)]
        logged = next(iter(logs[0].values()))
    else:
        history = model.fit(BATCH, epochs=STEPS, shuffle=False, verbose=0).history
        logged = next(iter(history.values()))[0]
    return before, weights_of(model), logged


def dense(units, **options):
    initializer = keras.initializers.GlorotUniform(seed=units)
    return keras.layers.Dense(units, kernel_initializer=initializer, **options)


# A job refuses to train a model that belongs to no strategy.
ALONE = contextlib.nullcontext
if strategy.num_workers > 1:
    ALONE = tf.distribute.OneDeviceStrategy("/cpu:0").scope


def verdict(form):
    """Returns "right", "undivided" with its cause, or a description of the fault."""
    reference = form._replace(method="train_on_batch", eagerly=True)
    if form.place == "compile" and form.losses[0] == "compute_average_loss, no size":
        # Under TensorFlow's strategies, Keras cannot build this loss, which is the mean.
        reference = reference._replace(losses=("mean", *form.losses[1:]))
    with ALONE():
        before, plain, expected = train(reference)
    messages = io.StringIO()
    if strategy.num_workers > 1:
        strategy._controller.notices.handled.clear()
    with contextlib.redirect_stderr(messages), strategy.scope():
        _, weights, logged = train(form)
    error = np.linalg.norm(weights - plain) / np.linalg.norm(plain - before)
    if not error <= TOLERANCE:
        return f"wrong by {error:.3g}"
    if not np.isclose(expected, logged, TOLERANCE):
        return f"{expected} logged as {logged}"
    _, is_undivided, cause = messages.getvalue().partition("computes the whole batch")
    return f"undivided: {cause}" if is_undivided else "right"


def main():
    first, count = task.ARGUMENTS["first"], task.ARGUMENTS["count"]
    results = {}
    for seed in task.ARGUMENTS.get("seeds", range(first, first + count)):
        form = grammar.draw_form(seed)
        try:
            found = verdict(form)
        except Exception:
            found = traceback.format_exc()
        results[seed] = {"verdict": found, "form": str(form)}
    task.write(strategy.worker_index, results)


main()
