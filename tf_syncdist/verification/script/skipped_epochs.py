"""Repeats the last logs of a shortened `fit`, because scripts plot them against `epochs`."""

from collections.abc import Sequence
from typing import Any

import keras

# A script with more epochs relies on a callback to stop, and cannot expect logs for all of them.
_MAX_EPOCHS = 100_000


def extend_history(history: keras.callbacks.History, epochs: int, frequency: Any) -> None:
    """Extends the history to `epochs`, with validation logs by the `validation_freq`."""
    if not history.epoch or epochs > _MAX_EPOCHS:
        return
    history.epoch += range(history.epoch[-1] + 1, epochs)
    history.params = {**(history.params or {}), "epochs": epochs}
    validated = frequency if isinstance(frequency, list) else range(0, epochs + 1, frequency or 1)
    validations = sum(epoch + 1 in validated for epoch in history.epoch)
    for name, values in history.history.items():
        length = validations if name.startswith("val_") else len(history.epoch)
        values[:] = (values + values[-1:] * length)[:length]


class CsvExtender(keras.callbacks.Callback):
    """Adds rows for skipped epochs to the files of `CSVLogger`s. Keras must call it after them."""

    def __init__(self, callbacks: Sequence[Any], epochs: int) -> None:
        super().__init__()
        self._loggers = [c for c in callbacks if isinstance(c, keras.callbacks.CSVLogger)]
        self._epochs = epochs

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        is_last = epoch + 1 == self.params["epochs"] and not self.model.stop_training
        if is_last and self._epochs <= _MAX_EPOCHS:
            for logger in self._loggers:
                for skipped in range(epoch + 1, self._epochs):
                    # A subclass may do more than write the row, such as evaluate the model.
                    keras.callbacks.CSVLogger.on_epoch_end(logger, skipped, logs)
