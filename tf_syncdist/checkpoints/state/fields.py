"""Reads and writes the named parts of a callback and of the script's objects that it holds.

It executes none of the script's code.
"""

import argparse
import dataclasses
import enum
import functools
import types
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.state.encoding import PLAIN
from tf_syncdist.tf_internals.known_code import code_objects
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

# A longer container counts as one value.
_MAX_FIELDS = 1000
_MAX_NESTING = 4
_CLASS = "__class__"
_HOLDS_VARIABLES = (keras.Layer, keras.Metric, keras.Optimizer, tf.Module)
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
_NOT_NAMESPACES = (enum.Enum, list, tuple, keras.Variable, tf.Variable)


@dataclasses.dataclass(frozen=True, eq=False)
class Selection:
    """Stands for some attributes of an object."""

    owner: Any
    names: Collection[str]

    def attributes(self) -> dict[str, Any]:
        found = code_objects.attributes_of(self.owner)
        if isinstance(self.owner, keras.Layer):
            found = {**found, "trainable": self.owner.trainable}
        return {k: v for k, v in found.items() if k in self.names and not callable(v)}


class Fields(NamedTuple):
    """Divides values into their fields.

    Attributes:
        restored_elsewhere: The IDs of the objects that must be left alone, such as the weights.
        follows_code: Whether the closures and global variables of functions count as fields.
        of_inputs: The attributes of a dataset that count; see `dataset_use.py`.
        omits_lists: Whether the lists among those closures and global variables are left out.
    """

    restored_elsewhere: Collection[int]
    follows_code: bool
    of_inputs: Collection[str] = ()
    omits_lists: bool = False

    def is_restored_elsewhere(self, value: Any) -> bool:
        if isinstance(value, list | tuple) and 0 < len(value) <= _MAX_FIELDS:
            return all(map(self._is_excluded, value))
        return self._is_excluded(value)

    def _is_excluded(self, value: Any) -> bool:
        if isinstance(value, _HOLDS_VARIABLES):
            return all(map(self._is_excluded, value.variables))
        inner = value.value if isinstance(value, keras.Variable) else value
        return id(inner) in self.restored_elsewhere or isinstance(value, tf.data.Dataset)

    def of(self, value: Any) -> dict[Any, Any] | None:
        """Returns the fields of a value; `None` if it can only be stored as a whole."""
        if isinstance(value, dict):
            entries = entries_of(value)
            is_short = len(entries) <= _MAX_FIELDS and all(type(k) in PLAIN for k, _ in entries)
            return dict(entries) if is_short else None
        if isinstance(value, list | tuple):
            has_selections = bool(value) and isinstance(value[0], Selection)
            has_fields = has_selections or _holds_object(value) or _is_tuple_of_containers(value)
            return dict(enumerate(value)) if has_fields else None
        if isinstance(value, Selection):
            return value.attributes()
        if isinstance(value, _HOLDS_VARIABLES):
            return dict(enumerate(value.variables))
        if is_input(value):
            attributes = code_objects.attributes_of(value)
            return {name: attributes[name] for name in self.of_inputs if name in attributes}
        if isinstance(value, types.FunctionType):
            is_followed = self.follows_code and code_objects.is_function_of_script(value)
            found = _variables_of(value) if is_followed else {}
            return {k: v for k, v in found.items() if not (self.omits_lists and type(v) is list)}
        if isinstance(value, types.MethodType):
            return {"__self__": value.__self__, "__func__": value.__func__}
        if isinstance(value, functools.partial):
            return {"func": value.func, "args": value.args, "keywords": value.keywords}
        if isinstance(value, types.ModuleType):
            members = vars(value) if is_of_project(value.__name__) else {}
            return {k: v for k, v in members.items() if type(v) in PLAIN and k[0] != "_"}
        if isinstance(value, type):
            return _members_of(value)
        return _attributes_of(value) if _is_namespace(value) else None

    def walk(self, root: Any) -> Iterator[Any]:
        """Yields `root` and its fields, at any depth."""
        pending, seen = [root], {id(root): root}
        while pending:
            value = pending.pop()
            yield value
            for field in (self.of(value) or {}).values():
                if id(field) not in seen and not self.is_restored_elsewhere(field):
                    seen[id(field)] = field
                    pending.append(field)


def entries_of(mapping: dict) -> Collection[tuple[Any, Any]]:
    """Returns a dict's items without calling the methods of a subclass, which may refuse that."""
    # TensorFlow's wrapper of a dict only claims to be an instance.
    return dict.items(mapping) if issubclass(type(mapping), dict) else mapping.items()


def values_in(container: Iterable[Any]) -> Iterable[Any]:
    if isinstance(container, dict):
        return (value for _, value in entries_of(container))
    return container


def accepts_values(owner: Any) -> bool:
    """Returns whether `write` can add a field to an object, or replace one."""
    is_function = isinstance(owner, types.FunctionType)
    is_container = isinstance(owner, dict | list | type | types.ModuleType | Selection)
    return is_function or is_container or _is_namespace(owner)


def write(owner: Any, key: Any, value: Any) -> None:
    """Adds or replaces a field."""
    if isinstance(owner, dict | list):
        owner[key] = value
    elif isinstance(owner, Selection):
        setattr(owner.owner, key, value)
    elif not isinstance(owner, types.FunctionType):
        setattr(owner, key, value)
    elif key in owner.__code__.co_freevars:
        assert owner.__closure__ is not None
        owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
    else:
        owner.__globals__[key] = value


def remove(owner: Any, key: Any) -> None:
    """Deletes a field of a dict or an attribute of an instance, if it exists."""
    if isinstance(owner, dict):
        owner.pop(key, None)
    elif isinstance(owner, Selection):
        vars(owner.owner).pop(key, None)
    elif _is_namespace(owner):
        getattr(owner, "__dict__", {}).pop(key, None)


def name_of(owner: Any, path: str, key: Any) -> str:
    """Returns how a message calls a field, given what it calls the owner."""
    if isinstance(owner, types.FunctionType):
        return str(key)
    if isinstance(owner, Selection):
        return f"{type(owner.owner).__name__}.{key}"
    if isinstance(owner, dict) or not isinstance(key, str):
        return f"{path}[{key!r}]"
    return path if key.startswith("__") else f"{path}.{key}"


def assigned_attributes(functions: Iterable[types.FunctionType]) -> set[str]:
    """Returns the names of the attributes that some functions assign, on any object."""
    return {name for f in functions for name in code_objects.operands_of(f.__code__, "STORE_ATTR")}


def _is_namespace(value: Any) -> bool:
    if isinstance(value, (*_NOT_NAMESPACES, *_HOLDS_VARIABLES)):
        return False
    is_callback = isinstance(value, keras.callbacks.Callback)
    return is_callback or isinstance(value, _NAMESPACES) or is_of_project(type(value).__module__)


def _holds_object(value: Any, depth: int = 0) -> bool:
    """Returns whether a value is or contains an object, which a restored sequence must keep."""
    if type(value) in PLAIN:
        return False
    if isinstance(value, list | tuple | dict):
        is_followed = depth < _MAX_NESTING and len(value) <= _MAX_FIELDS
        items = values_in(value)
        return is_followed and any(_holds_object(item, depth + 1) for item in items)
    return callable(value) or isinstance(value, _HOLDS_VARIABLES) or _is_namespace(value)


def _is_tuple_of_containers(value: list | tuple) -> bool:
    """Such a tuple may be irreplaceable, as the default arguments of a function are."""
    is_short = isinstance(value, tuple) and len(value) <= _MAX_FIELDS
    return is_short and any(isinstance(item, dict | list | set) for item in value)


def is_input(value: Any) -> bool:
    """Returns whether a value is a dataset that consists of Python code."""
    is_of_torch = any(
        base.__module__.startswith("torch.utils.data") for base in type(value).__mro__
    )
    return is_of_torch or isinstance(value, keras.utils.PyDataset)


def _attributes_of(value: Any) -> dict[str, Any]:
    kind: type = type(value)
    of_keras = assigned_by_keras(kind)
    found = {k: v for k, v in code_objects.attributes_of(value).items() if k not in of_keras}
    return found | {_CLASS: kind}


@functools.cache
def assigned_by_keras(kind: type) -> set[str]:
    """Returns the attributes that are restored elsewhere, or that belong to one process."""
    if not issubclass(kind, keras.callbacks.Callback | keras.Model):
        return set()
    bases = (base for base in kind.__mro__ if base.__module__.startswith("keras."))
    members = (code_objects.function_in(m) for base in bases for m in vars(base).values())
    assigned = assigned_attributes(m for m in members if isinstance(m, types.FunctionType))
    # These hold the script's functions, in `LearningRateScheduler` and `LambdaCallback`.
    return {name for name in assigned if name != "schedule" and not name.startswith("on_")}


def _members_of(kind: type) -> dict[str, Any]:
    if not is_of_project(kind.__module__) or issubclass(kind, (enum.Enum, *_HOLDS_VARIABLES)):
        return {}
    members = {name: code_objects.function_in(member) for name, member in vars(kind).items()}
    own = {k: v for k, v in members.items() if k == "__call__" or not k.startswith("__")}
    return own | {"__bases__": kind.__bases__}


def _variables_of(function: types.FunctionType) -> dict[str, Any]:
    outer = function.__globals__
    names = sorted(code_objects.operands_of(function.__code__, "LOAD_GLOBAL", "STORE_GLOBAL"))
    found = {name: outer[name] for name in names if name in outer}
    defaults = {"__defaults__": function.__defaults__, "__kwdefaults__": function.__kwdefaults__}
    return found | code_objects.closure_of(function) | defaults
