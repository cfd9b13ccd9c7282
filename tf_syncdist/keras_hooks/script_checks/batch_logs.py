"""Finds callbacks that read the logs of a training batch, which the workers then combine.

Keras passes each callback a plain dict, so a read cannot be observed. The callback's bytecode is
inspected instead.
"""

import dis
import inspect
import string
from typing import Any

import keras

_HOOKS = ("on_train_batch_end", "on_batch_end")
_OWN_PACKAGES = ("keras.", "tf_keras.", "tf_syncdist.")
_READING_METHODS = frozenset({"get", "items", "values"})


def reads_batch_logs(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback's action after a training batch depends on the logs."""
    if isinstance(callback, keras.callbacks.ModelCheckpoint) and callback.save_freq != "epoch":
        fields = {field for _, field, *_ in string.Formatter().parse(str(callback.filepath))}
        if callback.save_best_only or fields - {None, "epoch", "batch"}:
            return True
    if isinstance(callback, keras.callbacks.TensorBoard) and callback.update_freq != "epoch":
        return True
    return any(_reads_logs(getattr(callback, hook, None)) for hook in _HOOKS)


def _reads_logs(hook: Any) -> bool:
    """Returns whether a function of `(batch, logs)` from the user's program reads `logs`."""
    function = inspect.unwrap(getattr(hook, "__func__", hook))
    if not inspect.isfunction(function) or (function.__module__ or "").startswith(_OWN_PACKAGES):
        return False
    code = function.__code__
    position = 2 if inspect.ismethod(hook) else 1
    if code.co_argcount <= position:
        return False
    logs = code.co_varnames[position]
    instructions = list(dis.get_instructions(code))
    if not any(_loads(instruction, logs) for instruction in instructions):
        return False
    if set(_HOOKS).isdisjoint(code.co_names):
        return True
    # The hook passes the logs to its base class, which by itself is no read.
    return not _READING_METHODS.isdisjoint(code.co_names) or any(map(_subscripts, instructions))


def _loads(instruction: dis.Instruction, name: str) -> bool:
    # One instruction can load two locals.
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return (
        "LOAD_FAST" in instruction.opname or instruction.opname == "LOAD_DEREF"
    ) and name in names


def _subscripts(instruction: dis.Instruction) -> bool:
    return instruction.argrepr == "[]"
