"""Two stages of a subclassed model. Checkpoints of 695d19d3 record every byte here."""

import os
import sys

import keras
import numpy as np

import tf_syncdist


class Regressor(keras.Model):
    def __init__(self):
        super().__init__()
        self.dense = keras.layers.Dense(1)

    def call(self, x):
        return self.dense(x)


class Counter(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.epochs = []

    def on_train_begin(self, logs=None):
        self.first_step = int(self.model.optimizer.iterations)

    def on_train_batch_end(self, batch, logs=None):
        if int(self.model.optimizer.iterations) == 10 and "INTERRUPT" in os.environ:
            raise KeyboardInterrupt

    def on_epoch_end(self, epoch, logs=None):
        self.epochs.append(epoch)


strategy = tf_syncdist.SyncReplicasStrategy()
x = np.arange(24, dtype="float32").reshape(24, 1) / 32
with strategy.scope():
    model = Regressor()
    model(x[:1])
    model.compile("sgd", "mse")
for epochs in (2, 4):
    counter = Counter()
    callbacks = [tf_syncdist.callbacks.BackupAndRestore("backups"), counter]
    batch_size = int(os.environ.get("BATCH_SIZE", "8"))
    model.fit(x, x, batch_size, epochs, 0, callbacks, initial_epoch=epochs - 2)
    print(f"from step {counter.first_step}: epochs {counter.epochs}", file=sys.stderr)
