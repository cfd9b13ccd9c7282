"""Decides around which hooks of a `fit` the input's generator pauses; see `callback_draws.py`."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.call_input import CallbackDraws
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.tf_internals.known_code.reachable import reachable
from tf_syncdist.worker.membership import say

_BATCH_HOOKS = ("on_batch_begin", "on_batch_end", "on_train_batch_begin", "on_train_batch_end")
_EPOCH_HOOKS = ("on_epoch_begin", "on_epoch_end")


class GeneratorPauses:
    """Is idle until `install` has found a generator, and a callback of the script."""

    def __init__(self) -> None:
        self._draws: CallbackDraws | None = None
        self._has_batch_hooks = self._spans_epochs = self._has_begun = False

    def install(self, call: KerasCall, callbacks: Sequence[Any]) -> None:
        """Wraps the generators of the training input until the call ends."""
        hooks = [*_hooks_of_script(callbacks, _BATCH_HOOKS + _EPOCH_HOOKS)]
        draws = CallbackDraws(say)
        if hooks and call.pause_generators(draws, call.cleanup):
            reached = (value for hook in hooks for value in reachable(hook))
            draws.may_read_input = any(issubclass(type(v), tf.data.Dataset) for v in reached)
            self._draws = draws
            self._has_batch_hooks = any(_hooks_of_script(callbacks, _BATCH_HOOKS))
            self._spans_epochs = bool(call.arguments.get("steps_per_epoch"))

    def before_batch_hook(self) -> None:
        self._has_begun = True
        if self._draws is not None and self._has_batch_hooks:
            self._draws.before_hook()

    def before_epoch_hook(self) -> None:
        if self._draws is None:
            return
        if self._spans_epochs and self._has_begun:
            self._draws.before_hook()
        else:
            # The next pass has not begun, so a callback may seed it, as in one process.
            self._draws.rejoin()

    def after_hook(self) -> None:
        if self._draws is not None:
            self._draws.after_hook()

    def close(self) -> None:
        if self._draws is not None:
            self._draws.rejoin()


def _hooks_of_script(callbacks: Iterable[Any], names: Sequence[str]) -> Iterator[Any]:
    for callback in callbacks:
        hooks = (getattr(callback, name) for name in names)
        for hook in hooks if isinstance(callback, keras.callbacks.Callback) else ():
            if not str(getattr(hook, "__module__", "")).startswith(("keras.", "tf_syncdist.")):
                yield hook
