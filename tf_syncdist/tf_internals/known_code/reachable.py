"""Finds the objects that a function of the script can reach, without calling it."""

import functools
import types
from collections.abc import Iterator
from typing import Any

from tf_syncdist.tf_internals.known_code.code_objects import closure_of, parts_of

# These limit the time of one search.
_MAX_DEPTH, _MAX_OBJECTS, _MAX_ITEMS = 10, 20_000, 64
_MAX_MODULE_DEPTH = 3
_LIBRARIES = ("builtins", "keras", "numpy", "tensorflow", "tf_syncdist")


def reachable(function: Any) -> Iterator[Any]:
    """Yields the objects in a function's closures, globals and attributes, up to the limits."""
    seen: dict[int, object] = {}
    level = [function]
    for _ in range(_MAX_DEPTH):
        level = [value for value in level if id(value) not in seen][: _MAX_OBJECTS - len(seen)]
        seen.update((id(value), value) for value in level)
        yield from level
        level = [child for value in level for child in _references(value)]


def _references(value: Any) -> Iterator[Any]:
    if isinstance(value, types.FunctionType):
        yield from closure_of(value).values()
        yield from value.__defaults__ or ()
        if not _is_of_library(value):
            names = sorted({name for part in parts_of(value.__code__) for name in part.co_names})
            yield from _named(value.__globals__, names)
    elif isinstance(value, types.MethodType):
        yield from (value.__self__, value.__func__)
    elif isinstance(value, types.BuiltinMethodType):
        yield value.__self__
    elif isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif isinstance(value, dict):
        yield from (item for item, _ in zip(value.values(), range(_MAX_ITEMS), strict=False))
    elif isinstance(value, list | tuple):
        yield from value[:_MAX_ITEMS]
    elif not isinstance(value, types.ModuleType | type) and not _is_of_library(type(value)):
        yield from getattr(value, "__dict__", {}).values()
        yield from vars(type(value)).values()


def _named(namespace: dict[str, Any], names: list[str], depth: int = 0) -> Iterator[Any]:
    """Yields the values of `names` in `namespace` and, recursively, in the user modules it names.

    This finds references such as `package.module.name`.
    """
    for value in (namespace[name] for name in names if name in namespace):
        if not isinstance(value, types.ModuleType):
            yield value
        elif depth < _MAX_MODULE_DEPTH and value.__name__.partition(".")[0] not in _LIBRARIES:
            yield from _named(vars(value), names, depth + 1)


def _is_of_library(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")).partition(".")[0] in _LIBRARIES
