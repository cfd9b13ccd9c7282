"""Finds the attributes of a `PyDataset` that belong to a callback's state, from the code of both.

A resumed dataset restores itself by repeating its epoch hooks, so the attributes that those hooks
use are its own. The others that a callback mentions, such as the level of a curriculum, are
restored with that callback.
"""

import inspect
import types
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.checkpoints.state import fields
from tf_syncdist.tf_internals.known_code import code_objects

_EPOCH_HOOKS = ("on_epoch_begin", "on_epoch_end")


class DatasetUse(NamedTuple):
    """How one callback uses the datasets that it can reach.

    Attributes:
        attributes: The names of the attributes that count as its state.
        changes: Whether it assigns an attribute of a dataset, or of an object in one.
        of_hooks: Each dataset, with the attributes that the callback changes and the epoch hooks
            use. The repeated hooks need the values of the earlier epochs.
    """

    attributes: list[str]
    changes: bool
    of_hooks: list[tuple[Any, set[str]]]


def use_of_datasets(datasets: Iterable[Any], functions: list[types.FunctionType]) -> DatasetUse:
    """Compares the names that a callback's functions mention and assign with each dataset's."""
    mentioned = names_in(functions)
    attributes: set[str] = set()
    changes, shared = False, []
    for data in datasets:
        own = code_objects.attributes_of(data)
        called = _methods(data, (name for name in mentioned if not name.startswith(("on_", "__"))))
        written = fields.assigned_attributes(functions + called)
        in_place = (
            code_objects.attributes_changed_in_place(f.__code__) for f in functions + called
        )
        filled = {name for names in in_place for name in names if _is_container(own.get(name))}
        used = (mentioned | names_in(called)) & own.keys()
        changed = filled | {
            name
            for name in used
            if name in written or not written.isdisjoint(code_objects.attributes_of(own[name]))
        }
        hooks = _methods(data, _EPOCH_HOOKS)
        of_hooks = names_in(hooks)
        attributes |= (used - of_hooks) | changed
        changes |= bool(changed)
        shared.append((data, changed & of_hooks))
    return DatasetUse(sorted(attributes), changes, shared)


def _methods(data: Any, names: Iterable[str]) -> list[types.FunctionType]:
    """Returns the script's methods with these names, and the methods that they mention."""
    found: dict[str, types.FunctionType] = {}
    pending = list(names)
    while pending:
        name = pending.pop()
        method = code_objects.function_in(inspect.getattr_static(type(data), name, None))
        if name not in found and code_objects.is_function_of_script(method):
            found[name] = method
            pending += code_objects.names_in(method.__code__)
    return list(found.values())


def _is_container(value: Any) -> bool:
    return isinstance(value, dict | list | set | np.ndarray)


def names_in(functions: Iterable[types.FunctionType]) -> set[str]:
    return set().union(*(code_objects.names_in(function.__code__) for function in functions))
