"""Temporarily patches methods of TensorFlow and Keras for the current thread only."""

import collections
import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.tf_internals.graph_adapter import own_code
from tf_syncdist.tf_internals.patching import patch_of


class _Here(threading.local):
    """The method replacements that are active on the current thread."""

    def __init__(self) -> None:
        self.instead: dict[tuple[Any, str], Callable[..., Any]] = {}


_here, _replacing = _Here(), threading.Lock()
# How many threads have replaced a method.
_replaced: collections.Counter[tuple[Any, str]] = collections.Counter()
_restore: dict[tuple[Any, str], Callable[[], None]] = {}


@contextlib.contextmanager
def replaced_here(owner: Any, name: str, instead: Callable[..., Any]) -> Iterator[None]:
    """Replaces a method with `instead` for the duration of the context, on this thread only.

    `instead` receives the original method, followed by the arguments of the call.
    """
    key = (owner, name)
    with _replacing:
        if not _replaced[key]:
            _restore[key] = _install(owner, name)
        _replaced[key] += 1
    before = _here.instead.get(key)
    _here.instead[key] = instead if before is None else functools.partial(_around, instead, before)
    try:
        yield
    finally:
        _here.instead.pop(key)
        if before is not None:
            _here.instead[key] = before
        with _replacing:
            _replaced[key] -= 1
            if not _replaced[key]:
                _restore.pop(key)()


def _install(owner: Any, name: str) -> Callable[[], None]:
    """Makes a method consult the current thread's replacement; returns what undoes that."""
    key, method = (owner, name), vars(owner)[name]
    patch = patch_of(method)
    if patch is None:
        setattr(owner, name, _for_each_thread(key, method))
        return functools.partial(setattr, owner, name, method)
    # This also covers a script that has saved the method, as in `apply = optimizer.apply`.
    permanent = patch.replacement

    @own_code
    def call(original: Callable, /, *args: Any, **kwargs: Any) -> Any:
        # Like the installed method, this looks to AutoGraph like the original.
        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return permanent(original, *args, **kwargs)

        return _for_each_thread(key, patched)(*args, **kwargs)

    patch.replacement = call
    return functools.partial(setattr, patch, "replacement", permanent)


def _around(inner: Callable, outer: Callable, original: Callable, /, *args: Any, **how: Any) -> Any:
    return inner(functools.partial(outer, original), *args, **how)


def _for_each_thread(key: tuple[Any, str], original: Callable[..., Any]) -> Callable[..., Any]:
    @own_code
    def call(*args: Any, **kwargs: Any) -> Any:
        found = _here.instead.get(key)
        return original(*args, **kwargs) if found is None else found(original, *args, **kwargs)

    vars(call)["__wrapped__"] = original
    return call
