"""Recognizes optimizers whose update formula is known, because it is Keras' own."""

from typing import Any

import keras

_UPDATE_METHODS = ("update_step", "assign", "assign_add", "assign_sub")


def stock_class(optimizer: keras.optimizers.Optimizer) -> type | None:
    """Returns an optimizer's exact class, or `None` if any of its update methods was replaced."""
    methods = (getattr(optimizer, name, None) for name in _UPDATE_METHODS)
    is_stock = all(_is_keras_method(m, optimizer) for m in methods if m is not None)
    return type(optimizer) if is_stock else None


def _is_keras_method(method: Any, optimizer: keras.optimizers.Optimizer) -> bool:
    if getattr(method, "__self__", None) is not optimizer:
        return False
    # Unlike `__module__`, the globals are not copied by `functools.wraps`.
    return getattr(method.__func__, "__globals__", {}).get("__name__", "").startswith("keras.")
