"""Which callbacks may read the logs of a training batch."""

import functools

import keras
import pytest
from keras.callbacks import Callback, LambdaCallback, ModelCheckpoint

from tf_syncdist.keras_hooks.script_checks import batch_logs


class StopsEarly(Callback):
    def on_train_batch_end(self, batch, logs=None):
        self.model.stop_training = logs["accuracy"] > 0.9


class PassesOn(StopsEarly):
    def on_train_batch_end(self, batch, logs=None):
        super().on_train_batch_end(batch, logs)


class FindsRate(Callback):
    def on_batch_end(self, batch, values=None):
        self.losses = [values.get(key) for key in ("loss",)]


class OwnCheckpoint(ModelCheckpoint):
    def on_train_batch_end(self, batch, logs=None):
        self.loss = logs["loss"]


@pytest.mark.parametrize(
    "callback",
    [
        StopsEarly(),
        FindsRate(),
        PassesOn(),
        OwnCheckpoint("last.keras"),
        LambdaCallback(on_train_batch_end=functools.partial(print, "train")),
        LambdaCallback(on_train_batch_end=lambda batch, logs: print(logs)),
        ModelCheckpoint("best.keras", "loss", save_best_only=True, save_freq=10),
        ModelCheckpoint("{loss:.2f}.keras", save_freq=10),
        keras.callbacks.TensorBoard(update_freq=10),
    ],
)
def test_a_reader_is_found(callback):
    assert batch_logs.reads_batch_logs(callback)


def test_other_callbacks_cause_no_reduction():
    callbacks = [
        LambdaCallback(on_epoch_end=lambda _, logs: logs),
        ModelCheckpoint("best.keras", save_best_only=True),
        ModelCheckpoint("last.keras", save_freq=10),
        ModelCheckpoint("{epoch:02d}-{batch}.keras", save_freq=10),
        keras.callbacks.TerminateOnNaN(),
        keras.callbacks.ProgbarLogger(),
    ]
    assert not any(map(batch_logs.reads_batch_logs, callbacks))
