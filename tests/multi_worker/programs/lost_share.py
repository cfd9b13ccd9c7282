"""Worker 1 is killed in the first epoch. It stays away, or the launcher starts it again."""

import os
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

EXAMPLES = 8
strategy = tf_syncdist.SyncReplicasStrategy(**task.PATIENCE)
directory = Path(task.ARGUMENTS["directory"])


def kill(batch=None, logs=None):
    if strategy.worker_index == 1 and not (directory / "killed").exists():
        (directory / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def examples_of_each_epoch():
    """Each example changes one weight of its own."""
    with strategy.scope():
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((EXAMPLES,)), layer])
        model.compile("sgd", "mse")
    weights = [np.zeros(EXAMPLES)]
    record = keras.callbacks.LambdaCallback(
        on_train_batch_end=kill, on_epoch_end=lambda *_: weights.append(layer.kernel.numpy()[:, 0])
    )
    x, y = np.eye(EXAMPLES, dtype="float32"), np.ones((EXAMPLES, 1), "float32")
    data = {"x": x, "y": y, "batch_size": 4}
    if task.ARGUMENTS["input"] == "dataset":
        data = {"x": tf.data.Dataset.from_tensor_slices((x, y)).batch(4)}
    model.fit(**data, epochs=3, shuffle=False, verbose=0, callbacks=[record])
    return [np.flatnonzero(change).tolist() for change in np.diff(weights, axis=0)]


def state_of_callbacks():
    """Trains until the restarted worker has taken part in two epochs."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    plateau = keras.callbacks.ReduceLROnPlateau("loss", patience=10**6, min_delta=100.0)
    first = []

    def on_epoch_end(epoch, _):
        first.append(epoch)
        if epoch == 2:
            kill()
        if first[0] > 0 and strategy.local_report().contributed > 4:
            model.stop_training = True
        time.sleep(0.3 * strategy.is_chief)

    callbacks = [plateau, keras.callbacks.LambdaCallback(on_epoch_end=on_epoch_end)]
    model.fit(np.ones((8, 2)), np.ones((8, 1)), 4, epochs=600, verbose=0, callbacks=callbacks)
    return {"wait": plateau.wait, "first_epoch": first[0]}


case = state_of_callbacks if task.ARGUMENTS["input"] == "callbacks" else examples_of_each_epoch
task.write(strategy.worker_index, {"result": case()})
