"""Trains with checkpoints, and pauses before some steps until the test creates a file."""

import json
import math
import pathlib
import time

import keras
import numpy as np

import tf_syncdist

PAUSES = {(2, 0), (3, 0), (4, 3)}
# A checkpoint would restore an attribute of the callback.
STEPS = []


class Pause(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        if pathlib.Path("pause after one step").exists():
            if STEPS:
                print("paused after", self.epoch, batch, flush=True)
            # After a second, the next step is reported.
            time.sleep(200 if STEPS else 1)
        STEPS.append(batch)
        deadline = time.monotonic() + 200
        while (self.epoch, batch) in PAUSES and not pathlib.Path(f"go{self.epoch}").exists():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def on_epoch_end(self, epoch, logs=None):
        print("logs:", json.dumps(logs), flush=True)
        logs['<b>"odd"\n'] = math.nan


strategy = tf_syncdist.SyncReplicasStrategy()
x = np.random.default_rng(0).normal(size=(60, 2)).astype("float32")
with strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
callbacks = [Pause(), tf_syncdist.callbacks.BackupAndRestore("backup", save_freq=2)]
model.fit(x, x[:, 0], 6, epochs=6, validation_data=(x, x[:, 0]), callbacks=callbacks, verbose=0)
