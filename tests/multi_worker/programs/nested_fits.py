"""Callbacks of two `fit` calls train other models. Workers are killed in the second call."""

import os
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task

import tf_syncdist

HOOKS, VICTIMS = task.ARGUMENTS["hooks"], task.ARGUMENTS["victims"]
X = np.random.default_rng(0).normal(size=(8, 2)).astype("float32")
strategy = task.sync_replicas(min_workers=task.ARGUMENTS["min_workers"])


def new_model():
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    return model


def state_of(model):
    return tf_syncdist.variables_sha256([*model.weights, *model.optimizer.variables])


def kill(batch=None, logs=None):
    marker = Path(task.ARGUMENTS["directory"], f"killed-{strategy.worker_index}")
    if strategy.worker_index in VICTIMS and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Probes(keras.callbacks.Callback):
    """`HOOKS` says what each hook does. Stops the `fit` once the worker has rejoined."""

    def __init__(self, has_failure):
        super().__init__()
        self.has_failure, self.epoch, self.common_epochs = has_failure, 0, 0

    def act(self, hook):
        action, callbacks = HOOKS.get(hook), []
        if self.has_failure and self.epoch == 1 and hook == task.ARGUMENTS.get("kill_in"):
            callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=kill)]
        labels = X[:, 1:] + self.model.get_weights()[1]
        if action == "train_on_batch":
            probe.train_on_batch(X, labels)
        elif action is not None:
            model = new_model() if action == "new" else probe
            model.fit(X, labels, batch_size=4, verbose=0, callbacks=callbacks)
            results[hook] = state_of(model)

    def on_train_begin(self, logs=None):
        self.act("train_begin")

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch
        self.act("epoch_begin")

    def on_train_batch_end(self, batch, logs=None):
        if batch == 0:
            self.act("batch_end")
        elif self.has_failure and self.epoch == 1:
            kill()

    def on_epoch_end(self, epoch, logs=None):
        present = list(strategy._worker.epochs.present)
        self.act("epoch_end")
        if len(present) == 1:
            time.sleep(0.5)
        elif epoch > 1:
            self.common_epochs += 1
        self.model.stop_training = self.common_epochs >= 2

    def on_train_end(self, logs=None):
        self.act("train_end")


def fit(has_failure, epochs):
    directory = os.path.join(task.ARGUMENTS["directory"], f"backup-{epochs}")
    callbacks = [Probes(has_failure), tf_syncdist.callbacks.BackupAndRestore(directory)]
    history = model.fit(X, X[:, 0], batch_size=4, epochs=epochs, verbose=0, callbacks=callbacks)
    return history.history["loss"]


results = {}
model, probe = new_model(), new_model()
results["losses"] = [fit(False, 1), fit(True, 300)]
results |= {"model": state_of(model), "probe": state_of(probe)}
results["iterations"] = [int(one.optimizer.iterations) for one in (model, probe)]
task.write(strategy.worker_index, results)
