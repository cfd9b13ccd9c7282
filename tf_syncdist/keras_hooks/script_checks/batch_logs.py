"""Finds callbacks that may read the logs of a training batch.

That matters only where no round carries the metrics, as between two accumulated updates. The
workers then combine their logs in a collective, in which all of them must take part.
"""

import string

import keras

_HOOKS = ("on_train_batch_end", "on_batch_end")
# They need no exact logs, or none at all.
_HARMLESS = (
    keras.callbacks.Callback,
    keras.callbacks.ProgbarLogger,
    keras.callbacks.TerminateOnNaN,
)


def reads_batch_logs(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback's action after a training batch may depend on the logs."""
    hooks = [getattr(callback, name, None) for name in _HOOKS]
    functions = {getattr(hook, "__func__", hook) for hook in hooks if hook is not None}
    harmless = list(_HARMLESS)
    if isinstance(callback, keras.callbacks.ModelCheckpoint) and not _saves_by_logs(callback):
        harmless.append(keras.callbacks.ModelCheckpoint)
    if isinstance(callback, keras.callbacks.TensorBoard) and callback.update_freq == "epoch":
        harmless.append(keras.callbacks.TensorBoard)
    functions -= {getattr(kind, name) for kind in harmless for name in _HOOKS}
    modules = (getattr(function, "__module__", None) or "" for function in functions)
    return not all(module.startswith("tf_syncdist.") for module in modules)


def _saves_by_logs(callback: keras.callbacks.ModelCheckpoint) -> bool:
    fields = {field for _, field, *_ in string.Formatter().parse(str(callback.filepath))}
    uses_logs = callback.save_best_only or fields - {None, "epoch", "batch"}
    return callback.save_freq != "epoch" and bool(uses_logs)
