"""Identifies the callbacks that take training steps in `on_epoch_end`, such as a linear probe.

A late worker skips that hook for the epochs that it has missed. It must still call these callbacks,
or it would count fewer steps and `fit` calls than its peers.
"""

import inspect
import traceback
from collections.abc import Sequence
from typing import Any

import keras

# Stands for all hooks that are not plain functions, such as a `functools.partial`.
_OPAQUE = "?"


def name_of(callback: keras.callbacks.Callback) -> str:
    """Returns a name for a callback's `on_epoch_end` that is the same on all workers."""
    code = _code_of(callback)
    return (
        _OPAQUE if code is None else f"{callback.on_epoch_end.__qualname__}:{code.co_firstlineno}"
    )


def on_stack(callbacks: Sequence[keras.callbacks.Callback]) -> set[str]:
    """Returns the names of the callbacks whose `on_epoch_end` may be running on this thread."""
    running = {frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe())}
    return {name_of(one) for one in callbacks if _code_of(one) in running} or {_OPAQUE}


def _code_of(callback: keras.callbacks.Callback) -> Any:
    return getattr(callback.on_epoch_end, "__code__", None)
