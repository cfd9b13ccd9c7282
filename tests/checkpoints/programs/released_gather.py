"""Stores files that name modules of the package. Checkpoints of 66acf5f9 record every byte here."""

import os
import pickle

import keras
import numpy as np

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
x = np.arange(24, dtype="float32").reshape(24, 1) / 32
with strategy.scope():
    gather = keras.layers.Lambda(tf_syncdist.gather_batch, output_shape=(1,))
    dense = keras.layers.Dense(1, kernel_initializer="ones")
    model = keras.Sequential([keras.Input((1,)), dense, gather])
    model.compile("sgd", "mse")


def schedule(epoch):
    if epoch and "INTERRUPT" in os.environ:
        raise KeyboardInterrupt
    return 0.1


def save_objects():
    model.save("model.keras")
    public = [getattr(tf_syncdist, name) for name in tf_syncdist.__all__]
    stored = {
        "definitions": list(filter(callable, public)),
        "compression": tf_syncdist.LowRankCompression(rank=4),
        "callback": tf_syncdist.callbacks.BackupAndRestore("elsewhere", keep=3),
        "cutoff": tf_syncdist.cutoff.BackupWorkers(1),
    }
    with open("objects.pickle", "wb") as file:
        pickle.dump(stored, file)


if "INTERRUPT" in os.environ:
    save_objects()
callbacks = [
    keras.callbacks.LearningRateScheduler(schedule),
    tf_syncdist.callbacks.BackupAndRestore("backups"),
]
model.fit(x, 2 * x, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
