"""Shows the logs of missed epochs to the script's callbacks that need nothing else.

Such a callback may report to an object outside of itself, as a pruning callback does to its trial.
The weights of those epochs are gone, so a callback that could read the model is not called.
"""

import contextlib
import types
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import saving_adapter
from tf_syncdist.tf_internals.known_code.reachable import reachable

_HOLDS_WEIGHTS = (keras.Layer, keras.Variable, keras.Optimizer, keras.Metric, tf.Variable)
_NEEDS_THAT_EPOCH = {"all_gather", "barrier", "broadcast", "chief_first", "load_model"}
_NEEDS_THAT_EPOCH |= {"fit", "train_on_batch"}
_OTHER_HOOKS = {name for name in vars(keras.callbacks.Callback) if name.startswith("on_")} - {
    "on_train_begin",
    "on_epoch_end",
    "on_train_end",
}


class _ModelAccess(BaseException):
    """Ends a callback that turns out to need the model. Its own `except` must not catch this."""


class _NoModel:
    stop_training = False

    def __getattr__(self, name: str) -> Any:
        raise _ModelAccess

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        raise _ModelAccess


def replay(callbacks: Sequence[Any], logs: Mapping[int, Mapping[str, Any]]) -> list[str]:
    """Calls `on_epoch_end` for each epoch in `logs`; returns the callbacks that were left out."""
    left_out = []
    for callback in filter(handles_epochs, callbacks if logs else ()):
        is_replayed = False
        with saving_adapter.with_model(callback, _NoModel()), contextlib.suppress(_ModelAccess):
            if _needs_only_logs(callback):
                for epoch in sorted(logs):
                    callback.on_epoch_end(epoch, dict(logs[epoch]))
                is_replayed = True
        if not is_replayed:
            left_out.append(type(callback).__name__)
    return left_out


def handles_epochs(callback: Any) -> bool:
    """Returns whether a callback of the script has `on_epoch_end`, but no `get_backup_state`."""
    return has_hooks(callback, ["on_epoch_end"])


def has_hooks(callback: Any, names: Iterable[str] = ("on_epoch_end", *_OTHER_HOOKS)) -> bool:
    """The same for any of the hooks that are called during training."""
    if not isinstance(callback, keras.callbacks.Callback) or hasattr(callback, "get_backup_state"):
        return False
    return any(_is_of_script(getattr(callback, name)) for name in names)


def _is_of_script(hook: Any) -> bool:
    return not str(getattr(hook, "__module__", "")).startswith(("keras.", "tf_syncdist."))


def _needs_only_logs(callback: keras.callbacks.Callback) -> bool:
    if any(_is_of_script(getattr(callback, name)) for name in _OTHER_HOOKS):
        return False
    return not any(map(_depends_on_epoch, reachable(callback.on_epoch_end)))


def _depends_on_epoch(value: Any) -> bool:
    if isinstance(value, types.FunctionType):
        return not _NEEDS_THAT_EPOCH.isdisjoint(value.__code__.co_names)
    return issubclass(type(value), (*_HOLDS_WEIGHTS, tf.types.experimental.Callable))
