"""Trains in two parts with a directory for each worker; worker 0 loses its own in between."""

import shutil
import time
from pathlib import Path

import keras
import numpy as np
import task

import tf_syncdist

STRATEGIES = {
    "backup workers": lambda: tf_syncdist.SyncReplicasStrategy(1, print_report=False),
    "averaging": lambda: tf_syncdist.ModelAveragingStrategy(print_report=False),
}
name = task.ARGUMENTS["strategy"]
strategy = STRATEGIES[name]()
worker = strategy.worker_index
root = Path(task.ARGUMENTS["directory"])
folder = root / f"own-{worker}"
x = np.random.default_rng(0).normal(size=(24, 3)).astype("float32")


def fit(epochs):
    """Returns the epochs that were started, and the files at the end of training."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile("adam", "mse")
    started = []
    callbacks = [
        tf_syncdist.callbacks.BackupAndRestore(folder, keep=9, delete_checkpoint=False),
        keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: started.append(epoch)),
    ]
    model.fit(x, x[:, :1], batch_size=4, epochs=epochs, verbose=0, callbacks=callbacks)
    return {"epochs": started, "files": sorted(file.name for file in folder.glob("*"))}


first = fit(2)
if worker == 0:
    shutil.rmtree(folder)
    (root / "waiting").touch()
else:
    # The only worker with a checkpoint is a straggler, for which a step would not wait.
    while not (root / "waiting").exists():
        time.sleep(0.02)
    time.sleep(1)
task.write(worker, {"first": first, "second": fit(4)})
