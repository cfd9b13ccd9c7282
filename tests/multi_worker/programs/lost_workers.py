"""One training with Keras' stateful callbacks, whose workers are killed as `FAULT` says."""

import json
import os
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task

import tf_syncdist

FAULT, STEPS = os.environ["FAULT"], task.ARGUMENTS["steps"]
IS_RESTARTED = os.environ.get("TF_SYNCDIST_RESTARTS", "0") != "0"
SCORES = [5.0, 1.0, 4.0, 3.0]
# As between hosts, this one waits for the sums only after the step's graph has offered them.
options = {"propagation": "auto"} if FAULT == "later step" else {}
strategy = task.sync_replicas(**options)
if FAULT in ("step", "later step"):
    # As without a launcher, worker 1 does not learn that it could replace the aggregator.
    del os.environ["TF_SYNCDIST_FAILED_TASKS"]
    task.wait_less(strategy, 1.0)
ME = strategy.worker_index
keras.utils.set_random_seed(0)


def kill_if(is_due):
    if is_due:
        os.kill(os.getpid(), signal.SIGKILL)


class WarmUp(keras.callbacks.Callback):
    steps = 0

    def on_train_batch_begin(self, batch, logs=None):
        self.steps += 1
        if self.steps <= 2 * STEPS:
            self.model.optimizer.learning_rate = 0.01 * self.steps / STEPS

    def on_epoch_end(self, epoch, logs=None):
        logs["score"] = SCORES[epoch]


class Faults(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_end(self, batch, logs=None):
        is_level = int(self.model.optimizer.iterations) == self.epoch * STEPS + batch + 1
        if (FAULT, self.epoch, batch) in [("step", 1, 1), ("later step", 1, 2)]:
            Path(f"{FAULT} {ME}").touch()
            deadline = time.monotonic() + 100
            while ME == 0 and not Path(f"{FAULT} 1").exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            if ME == 0:
                # Worker 1 is then likely to be waiting in its next step. Any other point works too.
                time.sleep(0.5)
            kill_if(ME == 0)
        if FAULT != "in turn" or not is_level:
            return
        if IS_RESTARTED:
            Path(f"back {ME}").touch()
        if self.epoch == 2 and not Path("back 0").exists():
            kill_if(not IS_RESTARTED and (batch == 2 if ME else Path("back 1").exists()))
            time.sleep(0.5)

    def on_epoch_end(self, epoch, logs=None):
        kill_if(FAULT == "after row" and epoch == 2)


with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.AdamW(weight_decay=0.1), "mse")
x = np.random.default_rng(0).normal(size=(8 * STEPS, 4)).astype("float32")
watching = {"monitor": "score", "mode": "min"}
stopper = keras.callbacks.EarlyStopping(**watching, patience=9, restore_best_weights=True)
callbacks = [
    warm_up := WarmUp(),
    stopper,
    keras.callbacks.ReduceLROnPlateau(**watching, factor=0.5, patience=2),
    keras.callbacks.ModelCheckpoint(
        "best.weights.h5", **watching, save_best_only=True, save_weights_only=True
    ),
    keras.callbacks.CSVLogger("new.csv"),
    keras.callbacks.CSVLogger("appended.csv", append=True),
    Faults(),
    tf_syncdist.callbacks.BackupAndRestore("backups"),
]
history = model.fit(x, x[:, 0], batch_size=8, epochs=4, verbose=0, callbacks=callbacks)
result = {
    "scores": history.history["score"],
    "best epoch": stopper.best_epoch,
    "rate": float(model.optimizer.learning_rate),
    "steps": [warm_up.steps, int(model.optimizer.iterations)],
    "weights": tf_syncdist.variables_sha256(model.weights),
    "moments": tf_syncdist.variables_sha256(model.optimizer.variables),
}
model.load_weights("best.weights.h5")
result["saved"] = tf_syncdist.variables_sha256(model.weights)
Path(f"{ME}.result").write_text(json.dumps(result))
