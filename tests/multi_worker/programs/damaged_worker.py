"""Changes a weight in one worker's memory, or assigns it there as a script would."""

import sys
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.propagation import PriorityPropagation

STEPS, LARGE = 4, 512.0

x = np.random.default_rng(0).normal(size=(6 * STEPS, 3)).astype("float32")
options = {"propagation": PriorityPropagation()} if task.ARGUMENTS.get("priority") else {}
strategy = task.sync_replicas(**options)
worker = strategy.worker_index
with strategy.scope():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, name="dense")])
    model.compile(keras.optimizers.Adam(0.01), "mae")
kernel, bias = model.weights
initial = [np.zeros(weight.shape, "float32") for weight in model.weights]


def damage(value=LARGE):
    values = kernel.numpy()
    values[0, 0] = value
    (copy,) = strategy.experimental_local_results(kernel.value)
    tf.raw_ops.AssignVariableOp(resource=copy.handle, value=values)


def assign():
    bias.assign([LARGE])


class Change(keras.callbacks.Callback):
    """Calls `change` on one worker, after the first step of the second epoch."""

    def __init__(self, victim, change):
        super().__init__()
        self.victim, self.change = victim, change

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_end(self, batch, logs=None):
        if (worker, self.epoch, batch) == (self.victim, 1, 0):
            self.change()


def fit(*callbacks):
    model.fit(x, x.sum(1), batch_size=6, epochs=3, verbose=0, callbacks=list(callbacks))


def between_fits(change):
    fit()
    if worker == 0:
        change()
    fit()


def backup(directory, **options):
    return tf_syncdist.callbacks.BackupAndRestore(directory, **options)


def largest(arrays):
    return float(np.max([np.abs(array).max() for array in arrays]))


scheduler = keras.callbacks.LearningRateScheduler(lambda epoch: 0.01 / (1 + epoch))
CASES = {
    "chief": lambda: fit(Change(0, damage), scheduler),
    "other": lambda: fit(Change(2, damage)),
    "between_fits": lambda: between_fits(damage),
    "saved_steps": lambda: fit(
        Change(0, damage), backup("saved_steps", save_freq=2, keep=20, delete_checkpoint=False)
    ),
    "assigned": lambda: fit(Change(0, assign)),
    "assigned_between_fits": lambda: between_fits(assign),
    "assigned_by_graph": lambda: fit(Change(0, tf.function(assign))),
    "nan": lambda: fit(Change(2, lambda: damage(np.nan)), backup("nan")),
}

results = {}
for name in task.ARGUMENTS["cases"]:
    print(f"case {name}", file=sys.stderr, flush=True)
    model.set_weights(initial)
    CASES[name]()
    task.meet(strategy, f"after_{name}")
    saved = [Checkpoint.from_bytes(file.read_bytes()) for file in sorted(Path(name).glob("*.npz"))]
    results[name] = {
        "largest": largest(model.get_weights()),
        "saved": [[one.epoch, largest(value for _, value in one.variables[:2])] for one in saved],
        **task.hashes(model),
    }
task.write(worker, results)
