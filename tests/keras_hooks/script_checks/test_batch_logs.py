"""Which callbacks read the logs of a training batch."""

import keras
import pytest
from keras.callbacks import Callback, LambdaCallback, ModelCheckpoint

from tf_syncdist.keras_hooks.script_checks import batch_logs


class StopsEarly(Callback):
    def on_train_batch_end(self, batch, logs=None):
        self.model.stop_training = logs["accuracy"] > 0.9


class FindsRate(Callback):
    def on_batch_end(self, batch, values=None):
        self.losses = [values.get(key) for key in ("loss",)]


class Counts(Callback):
    def on_train_batch_end(self, batch, logs=None):
        self.last = batch


class PassesOn(Callback):
    def on_train_batch_end(self, batch, logs=None):
        super().on_train_batch_end(batch, logs)


class ReadsAndPassesOn(Callback):
    def on_train_batch_end(self, batch, logs=None):
        super().on_train_batch_end(batch, logs)
        self.loss = logs["loss"]


class AsksForGlobalValues(Callback):
    def on_train_batch_end(self, batch, logs=None):
        self.loss = self.model.get_metrics_result()["loss"]


@pytest.mark.parametrize(
    "callback",
    [
        StopsEarly(),
        FindsRate(),
        ReadsAndPassesOn(),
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
        Counts(),
        PassesOn(),
        AsksForGlobalValues(),
        LambdaCallback(on_train_batch_end=lambda *_: None, on_epoch_end=lambda _, logs: logs),
        ModelCheckpoint("best.keras", save_best_only=True),
        ModelCheckpoint("last.keras", save_freq=10),
        ModelCheckpoint("{epoch:02d}-{batch}.keras", save_freq=10),
        keras.callbacks.TerminateOnNaN(),
        keras.callbacks.ProgbarLogger(),
    ]
    assert not any(map(batch_logs.reads_batch_logs, callbacks))
