"""Three folds that share a `ModelCheckpoint` path. Checkpoints of 5cffa066 record this text."""

import json
import os
from pathlib import Path

import keras
import numpy as np

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
x = np.sin(np.arange(48, dtype="float32")).reshape(16, 3)


def interrupt(epoch, logs):
    if (fold, epoch) == (2, 2) and "INTERRUPT" in os.environ:
        raise KeyboardInterrupt


for fold in range(3):
    if str(fold) in os.environ.get("SKIP", ""):
        continue
    with strategy.scope():
        layer = keras.layers.Dense(1, kernel_initializer="ones")
        model = keras.Sequential([keras.Input((3,)), layer])
        model.compile(keras.optimizers.SGD(0.1), "mse")
    callbacks = [
        # The first epoch has the highest loss.
        keras.callbacks.ModelCheckpoint("best.weights.h5", "loss", 0, True, True, "max"),
        keras.callbacks.LambdaCallback(on_epoch_begin=interrupt),
        tf_syncdist.callbacks.BackupAndRestore("backups"),
    ]
    model.fit(x, x[:, fold], 4, epochs=4, shuffle=False, verbose=0, callbacks=callbacks)
    model.load_weights("best.weights.h5")
    Path(f"{fold}.json").write_text(json.dumps(model.get_weights()[0].ravel().tolist()))
