"""Trains a classifier on 8x8 digits, on any number of workers. Usage: quickstart.py [EPOCHS]"""

import os
import sys

import keras
from sklearn.datasets import load_digits

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
print(f"pid {os.getpid()}")
x, y = load_digits(return_X_y=True)

with strategy.scope():
    model = keras.Sequential([keras.layers.Dense(64, "relu"), keras.layers.Dense(10, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])

epochs = int(sys.argv[1]) if len(sys.argv) > 1 else 10
backup = tf_syncdist.callbacks.BackupAndRestore("backups/quickstart")
model.fit(x / 16, y, batch_size=60, epochs=epochs, callbacks=[backup], verbose=2)

print(f"weights {tf_syncdist.variables_sha256(model.weights)[:12]}")
if strategy.is_chief:
    model.save("digits.keras")
