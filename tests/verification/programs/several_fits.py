"""A user's script: a correct `fit`, a wrong gradient, unequal data, and then a custom loop."""

import os
import shutil
import sys
import time

import keras
import numpy as np
import tensorflow as tf

# Workers share no seed before the import below.
noise = np.random.normal(size=(45, 4))

import tf_syncdist  # noqa: E402

shared_noise = np.random.normal(size=(45, 4))


class Wrapped(keras.Sequential):
    def fit(self, x, y, **kwargs):
        """Converts the input, as KerasHub's tasks do."""
        data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(len(x)).batch(8)
        return super().fit(data, **kwargs)


@tf.custom_gradient
def faster_on_workers(x):
    return tf.identity(x), lambda gradient: gradient * strategy.num_workers


assert sys.argv[1:] == ["--steps=own"]
# Each run has other data and other initial weights.
keras.utils.set_random_seed(time.time_ns() % 2**31)
strategy = tf_syncdist.SyncReplicasStrategy(record_trace="trace.npz")
x, y = strategy.broadcast(np.random.default_rng().normal(size=(2, 45, 4))) + shared_noise
with strategy.scope():
    correct = Wrapped(
        [keras.layers.Dense(6, "tanh"), keras.layers.Dropout(0.5), keras.layers.Dense(4)]
    )
    correct.compile("sgd", "mse")
    wrong = keras.Sequential([keras.layers.Dense(4), keras.layers.Lambda(faster_on_workers)])
    wrong.compile("adam", "mse")

callbacks = [
    keras.callbacks.BackupAndRestore("backups"),
    tf_syncdist.callbacks.BackupAndRestore(os.path.abspath("backups")),
    keras.callbacks.ModelCheckpoint("model.weights.h5", save_weights_only=True),
    keras.callbacks.CSVLogger("log.csv"),
]
history = correct.fit(
    x, y, epochs=1000, validation_data=(x, y), validation_freq=10, callbacks=callbacks
)
assert history.epoch == list(range(1000))
assert [len(history.history[name]) for name in ("loss", "val_loss")] == [1000, 100]
assert np.loadtxt("log.csv", delimiter=",", skiprows=1, usecols=0).tolist() == history.epoch
correct.load_weights("model.weights.h5")
if strategy.is_chief:
    shutil.rmtree("backups")
wrong.fit(x, y, batch_size=10, validation_split=0.25)
correct.export("exported", verbose=False)
tf.saved_model.load("exported")
correct.fit(x + noise, y)

while True:
    strategy.run(wrong.optimizer.apply, args=([w * 0 for w in wrong.trainable_weights],))
