"""Keeps Keras' progress output readable: once per job, and without escape codes in a log file."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterable

import keras

from tf_syncdist.cluster.launcher.output import TERMINAL_VARIABLE
from tf_syncdist.data.call_input import LOOPING_METHODS
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.shared_files import each_callback

_SILENT, _BAR, _ONE_LINE = 0, 1, 2
# Reading a step's logs takes time, and waits for its round.
_REFRESH_SECONDS = 0.2


def choose_verbosity(call: KerasCall, is_chief: bool) -> None:
    """Replaces a progress bar by one line, unless the output can redraw it.

    Other workers than the chief are silent by default. For `fit`, `chief_only` sees to that.
    """
    verbose = call.arguments.get("verbose", "auto")
    if call.method not in LOOPING_METHODS:
        return
    if verbose == "auto" and not is_chief and not _has_default_logger(call):
        call.arguments["verbose"] = _SILENT
    elif verbose in ("auto", _BAR) and not _can_redraw():
        call.arguments["verbose"] = _ONE_LINE


def chief_only(call: KerasCall, is_chief: Callable[[], bool]) -> list[keras.callbacks.Callback]:
    """Returns the callback that takes the place of Keras' own progress output in a `fit`."""
    is_verbose = call.arguments.get("verbose", "auto") != _SILENT
    return [_ChiefLogger(is_chief)] if is_verbose and _has_default_logger(call) else []


def count_earlier_steps(callbacks: Iterable[object], steps: int) -> None:
    """Gives the progress output the steps that an epoch had before this process resumed it.

    If no step follows, Keras would take 0 for the length of every epoch, or 3.10 would raise.
    """
    for callback in callbacks:
        if isinstance(callback, keras.callbacks.ProgbarLogger):
            callback.seen = max(callback.seen, steps)


def _has_default_logger(call: KerasCall) -> bool:
    """Returns whether a call is a `fit` to which Keras 3 would add its `ProgbarLogger`."""
    given = call.arguments.get("callbacks")
    if call.method != "fit" or call.is_legacy or isinstance(given, keras.callbacks.CallbackList):
        return False
    return not any(isinstance(c, keras.callbacks.ProgbarLogger) for c in each_callback(given))


def _can_redraw() -> bool:
    # A launcher's tasks write to pipes, so the launcher tells them about its own output.
    if TERMINAL_VARIABLE in os.environ:
        return os.environ[TERMINAL_VARIABLE] == "1"
    with contextlib.suppress(AttributeError, ValueError):
        return "ipykernel" in sys.modules or sys.stdout.isatty()
    return False


class _ChiefLogger(keras.callbacks.ProgbarLogger):
    """Prints the epochs that this worker begins as the chief. A failover changes the chief."""

    def __init__(self, is_chief: Callable[[], bool]) -> None:
        super().__init__()
        self._is_chief = is_chief
        self._requested = _BAR
        self._shown: dict = {}
        self._refresh_at = 0.0

    def set_params(self, params: dict) -> None:
        super().set_params(params)
        self._requested = _BAR if params["verbose"] == "auto" else params["verbose"]

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self.verbose = self._requested if self._is_chief() else _SILENT
        self._refresh_at = 0.0
        super().on_epoch_begin(epoch, logs)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if self.verbose == _BAR and time.monotonic() >= self._refresh_at:
            self._shown, self._refresh_at = dict(logs or {}), time.monotonic() + _REFRESH_SECONDS
        super().on_train_batch_end(batch, self._shown)
