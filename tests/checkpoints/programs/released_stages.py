"""Two stages whose hashes depend on the rules. Checkpoints of 7a305c9f record every byte here."""

import os

import keras
import numpy as np

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
x = np.arange(24, dtype="float32").reshape(24, 1) / 32
data = keras.utils.timeseries_dataset_from_array(x, x, 2, batch_size=8, shuffle=True, seed=5)
with strategy.scope():
    model = keras.Sequential([keras.Input((2, 1)), keras.layers.Flatten(), keras.layers.Dense(1)])
    model.compile("sgd", "mse")


def train(mode, rate):
    def schedule(epoch):
        if epoch and mode == "stage_2" and "INTERRUPT" in os.environ:
            raise KeyboardInterrupt
        return rate

    callbacks = [
        keras.callbacks.LearningRateScheduler(schedule),
        keras.callbacks.ModelCheckpoint("last.keras"),
        tf_syncdist.callbacks.BackupAndRestore("backups"),
    ]
    model.fit(data, epochs=2, verbose=0, callbacks=callbacks)


train("stage_1", 0.1)
train("stage_2", float(os.environ.get("SECOND_RATE", "0.1")))
