"""Tells Keras' own functions and methods from those of a script or of another library."""

import inspect
import types
from typing import Any

# Keras' classes inherit from TensorFlow's, and this package wraps some of their methods.
_KNOWN_PACKAGES = ("keras.", "tensorflow.", "tf_syncdist.")
# No step calls these: `compile` stores its argument over a legacy method, and a dataclass gets the
# others from the standard library.
_UNUSED_METHODS = {"loss", "__replace__", "__repr__"}


def is_keras_class(kind: type) -> bool:
    """Returns whether Keras defines a class. A script's subclass does not count."""
    return kind.__module__.startswith("keras.")


def is_known_function(function: Any) -> bool:
    """Returns whether a function, and any function that it wraps, comes from a known package."""
    if isinstance(function, property):
        return function.fget is None or is_known_function(function.fget)
    function = getattr(function, "__func__", function)
    if not isinstance(function, types.FunctionType):
        return False
    # Unlike `__module__`, the globals are not copied by `functools.wraps`.
    if not function.__globals__.get("__name__", "").startswith(_KNOWN_PACKAGES):
        return False
    wrapped = getattr(function, "__wrapped__", None)
    return wrapped is None or is_known_function(wrapped)


def overridden_methods(instance: Any) -> set[str]:
    """Returns the names of Keras' methods that a subclass or an assignment has replaced."""
    return overridden_in_class(type(instance)) | overridden_in_instance(instance)


def overridden_in_class(kind: type) -> set[str]:
    """Returns the names of Keras' methods that a class replaces, or that were patched."""
    of_keras = {name for base in kind.__mro__ if is_keras_class(base) for name in vars(base)}
    return {
        name
        for base in kind.__mro__[:-1]
        for name, value in vars(base).items()
        if name in of_keras and _is_code(value) and not is_known_function(value)
    } - _UNUSED_METHODS


def overridden_in_instance(instance: Any) -> set[str]:
    """Returns the names of the methods that an object's own attributes hide."""
    return {
        name
        for name, value in vars(instance).items()
        if callable(value) and inspect.isroutine(getattr(type(instance), name, None))
        # Keras wraps `build` in this way.
        if not is_known_function(value) or getattr(value, "__self__", instance) is not instance
    } - _UNUSED_METHODS


def _is_code(value: Any) -> bool:
    is_function = callable(value) and not isinstance(value, type)
    return is_function or isinstance(value, property | classmethod)
