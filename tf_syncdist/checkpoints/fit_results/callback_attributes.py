"""Copies what a script's own callbacks have recorded in a `fit` to a worker that has missed it.

A callback with `get_backup_state` defines its state itself. For any other, the state consists of
the attributes that hold plain values and that have changed since `fit` was called.
"""

import collections
import copy
from collections.abc import Iterable, Mapping
from typing import Any

import keras

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.transport.collectives import value_trees

_OF_KERAS = {*vars(keras.callbacks.Callback())}
# Deeper containers are compared by identity. This also ends the recursion in a cyclic one.
_MAX_DEPTH = 3


class CallbackAttributes:
    """Create it before the callbacks' `on_train_begin`."""

    def __init__(self, callbacks: Iterable[Any]) -> None:
        self._callbacks: dict[tuple[str, int], Any] = {}
        seen: collections.Counter[str] = collections.Counter()
        for callback in filter(_is_of_script, callbacks):
            name = type(callback).__name__
            self._callbacks[name, seen[name]] = callback
            seen[name] += 1
        self._before = {
            key: {name: _leaves(value) for name, value in vars(callback).items()}
            for key, callback in self._callbacks.items()
        }

    def read(self) -> dict[tuple[str, int], dict[str, Any]]:
        found = {}
        for key, callback in self._callbacks.items():
            changed = {
                name: value
                for name, value in vars(callback).items()
                if name not in _OF_KERAS and _is_changed_data(value, self._before[key].get(name))
            }
            found[key] = _snapshot(changed)
        return found

    def restore(self, states: Mapping[tuple[str, int], Mapping[str, Any]]) -> None:
        for key, callback in self._callbacks.items():
            for name, value in copy.deepcopy(states.get(key, {})).items():
                own = getattr(callback, name, None)
                # The script may hold another reference to a container.
                if isinstance(own, list) and isinstance(value, list):
                    own[:] = value
                elif isinstance(own, dict) and isinstance(value, dict):
                    own.clear()
                    own.update(value)
                else:
                    setattr(callback, name, value)


def _is_of_script(callback: Any) -> bool:
    is_builtin = type(callback).__module__.startswith(("keras.", "tf_syncdist."))
    is_callback = isinstance(callback, keras.callbacks.Callback)
    return is_callback and not is_builtin and not hasattr(callback, "get_backup_state")


def _leaves(value: Any, depth: int = 0) -> list[Any]:
    if depth == _MAX_DEPTH or not isinstance(value, list | tuple | dict):
        return [value]
    items = value.values() if isinstance(value, dict) else value
    return [leaf for item in items for leaf in _leaves(item, depth + 1)]


def _is_changed_data(value: Any, before: list[Any] | None) -> bool:
    leaves = _leaves(value)
    # A copy would replace a variable by an array.
    if any(hasattr(leaf, "assign") for leaf in leaves):
        return False
    if before is not None and [*map(id, leaves)] == [*map(id, before)]:
        return False
    try:
        state_tree.check(value)
        value_trees.to_buffers(value)
    except Exception:  # noqa: BLE001 - an attribute can be any object, with any `numpy` method
        return False
    return True


def _snapshot(tree: Any) -> Any:
    """Copies the containers of a tree but not its arrays, which may be a model's weights."""
    return value_trees.from_document(value_trees.to_document(tree, lambda a: a), lambda a: a)
