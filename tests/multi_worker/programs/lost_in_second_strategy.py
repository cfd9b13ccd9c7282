"""Trains with two strategies in turn. The second one runs fewer steps, and loses two workers."""

import os
import signal

import keras
import numpy as np
import task

X = np.random.default_rng(0).normal(size=(24, 2))
# By worker, the step after which it is killed. An epoch has four steps.
LAST_STEP = {2: 2, 1: 10}


def train(epochs, last_step):
    strategy = task.sync_replicas(min_workers=1, detection_seconds=60)
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")

    def kill(batch, logs):
        if int(model.optimizer.iterations) == last_step.get(strategy.worker_index):
            os.kill(os.getpid(), signal.SIGKILL)

    callback = keras.callbacks.LambdaCallback(on_train_batch_end=kill)
    model.fit(X, X[:, 0], batch_size=6, epochs=epochs, callbacks=[callback], verbose=0)
    strategy.close()


train(epochs=5, last_step={})
train(epochs=4, last_step=LAST_STEP)
