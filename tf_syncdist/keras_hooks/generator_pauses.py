"""Decides around which hooks of a `fit` the input's generator pauses; see `callback_draws.py`."""

import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data import peeking
from tf_syncdist.data.order.callback_draws import CallbackDraws
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.tf_internals import input_adapter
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
        data, is_dataset = call.arguments.get("x"), isinstance(call.data, tf.data.Dataset)
        states = peeking.generator_states(call.data) if is_dataset else []
        hooks = [*_hooks_of_script(callbacks, _BATCH_HOOKS + _EPOCH_HOOKS)]
        if not hooks or not (states or isinstance(data, types.GeneratorType)):
            return
        reached = (value for hook in hooks for value in reachable(hook))
        may_read_input = any(issubclass(type(value), tf.data.Dataset) for value in reached)
        self._draws = draws = CallbackDraws(say, may_read_input)
        self._has_batch_hooks = any(_hooks_of_script(callbacks, _BATCH_HOOKS))
        self._spans_epochs = bool(call.arguments.get("steps_per_epoch"))
        for state in states:
            call.cleanup.enter_context(input_adapter.wrapping_generator(state, draws.call))
        if isinstance(data, types.GeneratorType):
            call.arguments["x"] = draws.pausing(data)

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
