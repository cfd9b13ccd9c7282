"""Worker 1 is killed, and worker 0 then needs what only worker 1 has."""

import os
import signal

import keras
import numpy as np
import task

strategy = task.sync_replicas(min_workers=1)
WORKER = strategy.worker_index
X = np.ones((8, 1), "float32")


def kill():
    if WORKER == 1:
        os.kill(os.getpid(), signal.SIGKILL)


with strategy.scope():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")

model.train_on_batch(X, X)
kill()
model.train_on_batch(X, X)
