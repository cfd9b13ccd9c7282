"""Worker 0 pauses before the best epoch, and later restores the state of a peer."""

import gc
import time
import weakref
from pathlib import Path

import keras
import numpy as np
import task

from tf_syncdist.errors import ResultUnavailableError

strategy = task.sync_replicas(history_rounds=1, history_bytes=0)
X = np.ones((40, 1), "float32")


def wait_for(name):
    deadline = time.monotonic() + 100
    while not Path(name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.02)


class Recorder(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.weights = []

    def on_epoch_end(self, epoch, logs=None):
        self.weights.append(round(self.model.get_weights()[0].item(), 3))


def train(name, wakes_in_epoch, is_chief_only=False):
    """The weight grows by 1 per epoch, so the third epoch is the best."""
    with strategy.scope():
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((1,)), layer])
        model.compile(keras.optimizers.SGD(0.1), "mae")

    def begin_epoch(epoch, logs):
        if strategy.worker_index == 0 and epoch == 1:
            wait_for(f"{name}.wake")
        elif epoch == wakes_in_epoch:
            Path(f"{name}.wake").touch()
            strategy.barrier()

    path, recorder, reported = f"{name}.weights.h5", Recorder(), {}
    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch),
        keras.callbacks.EarlyStopping(patience=20, restore_best_weights=True),
        recorder,
        keras.callbacks.LambdaCallback(on_epoch_end=lambda e, logs: reported.update({e: logs})),
    ]
    if wakes_in_epoch is not None and (strategy.worker_index == 0 or not is_chief_only):
        best = keras.callbacks.ModelCheckpoint(path, save_best_only=True, save_weights_only=True)
        callbacks += [best, keras.callbacks.CSVLogger(f"{name}.csv")]
        every = keras.callbacks.ModelCheckpoint(
            name + "-{epoch}.weights.h5", save_weights_only=True
        )
        callbacks += [every, keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate)]
    options = {"validation_data": (X, 3 * X), "callbacks": callbacks, "verbose": 0}
    try:
        history = model.fit(X, 99 * X, 4, 7, **options).history
    except ResultUnavailableError as error:
        # As on the other worker. Until it is collected, the job compares this model too.
        model.set_weights([np.full((1, 1), -1.0)])
        strategy.barrier()
        return {"error": str(error)}
    result = {"restored": layer.get_weights()[0].item(), "history": history["val_loss"]}
    # A late worker must not get these weights in place of the result.
    model.set_weights([np.full((1, 1), -1.0)])
    Path(f"{name}.wake").touch()
    strategy.barrier()
    if Path(path).exists() and not is_chief_only:
        model.load_weights(path)
        result["saved"] = layer.get_weights()[0].item()
    kernels.append(weakref.ref(layer.kernel.value))
    return result | {
        "recorded": recorder.weights,
        "reported": [reported[e]["val_loss"] for e in range(7)],
    }


kernels = []
results = {"late": train("late", 5), "overtaken": train("overtaken", None)}
results["chief only"] = train("chief only", 5, is_chief_only=True)
# There is no such epoch, so the chief wakes when the other worker has completed the `fit`.
results["overtaken chief only"] = train("overtaken chief only", 7, is_chief_only=True)
keras.backend.clear_session()
gc.collect()
results["is_freed"] = [kernel() is None for kernel in kernels[:2]]
task.write(strategy.worker_index, results)
