"""Trains a stateful RNN with backups. Worker 1 is killed once, in the middle of its sequences."""

import os
import signal
from pathlib import Path

import keras
import numpy as np
import task

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(**task.PATIENCE)
directory = Path(task.ARGUMENTS["directory"])
X = np.random.default_rng(0).normal(size=(32, 3, 2)).astype("float32")


def kill_once(batch, logs):
    marker = directory / "killed"
    if (strategy.worker_index, batch) == (1, 4) and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


keras.utils.set_random_seed(0)
with strategy.scope():
    layers = [keras.Input((3, 2), batch_size=2), keras.layers.SimpleRNN(2, stateful=True)]
    model = keras.Sequential(layers)
    model.compile(keras.optimizers.SGD(0.5), "mse")
callbacks = [
    keras.callbacks.LambdaCallback(on_train_batch_end=kill_once),
    tf_syncdist.callbacks.BackupAndRestore(directory / "backups", save_freq=3),
]
model.fit(X, X[:, 0], batch_size=4, shuffle=False, verbose=0, callbacks=callbacks)
task.write(strategy.worker_index, {"weights": [w.tolist() for w in model.get_weights()]})
