"""Finds the Python values that a model's training step can read, and sets them for a trace.

These are the numbers, strings and small arrays among the attributes of layers, losses, metrics and
optimizers, and among the global variables, closures and objects that the script's code in them
mentions. None of that code is executed.
"""

import argparse
import contextlib
import copy
import functools
import types
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter, variables
from tf_syncdist.tf_internals.known_code import code_objects
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

_OF_KERAS = (keras.Layer, keras.Loss, keras.Metric, keras.Optimizer, keras.Regularizer)
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
_SCALARS = (bool, int, float, str, types.NoneType, np.number, np.bool_)
# Keras keeps track of its own progress in these.
_BOOKKEEPING = {"built", "stop_evaluating", "stop_predicting", "stop_training"}
_MAX_DEPTH, _MAX_ITEMS = 8, 4096


class _Place(NamedTuple):
    owner: Any
    name: str

    def read(self) -> Any:
        if isinstance(self.owner, keras.Layer) and self.name == "trainable":
            return self.owner.trainable
        if isinstance(self.owner, types.CellType):
            return self.owner.cell_contents
        if isinstance(self.owner, dict):
            return dict.get(self.owner, self.name)
        return _members(self.owner).get(self.name)

    def write(self, value: Any) -> None:
        if isinstance(self.owner, dict):
            dict.__setitem__(self.owner, self.name, value)
        elif isinstance(self.owner, types.CellType):
            self.owner.cell_contents = value
        elif isinstance(self.owner, (*_OF_KERAS, type)):
            setattr(self.owner, self.name, value)
        else:
            # The object may be a frozen one, which the script has replaced as a whole.
            object.__setattr__(self.owner, self.name, value)


def read(model: keras.Model) -> dict[str, Any]:
    """Returns a copy of each value, by a path that is the same in every process of a job."""
    found = ((path, place.read()) for path, place in _Search(model).places())
    return {path: value if tf.is_tensor(value) else copy.copy(value) for path, value in found}


def changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that are new or different in the second of two results of `read`."""
    return {p: v for p, v in after.items() if p not in before or not _are_equal(before[p], v)}


@contextlib.contextmanager
def setting(model: keras.Model, values: Mapping[str, Any]) -> Iterator[None]:
    """Returns a context in which the step reads an earlier result of `read`."""
    places = [(place, values[path]) for path, place in _Search(model).places() if path in values]
    current = [(place, place.read()) for place, _ in places]
    # `trainable` passes to inner layers, so each value is compared when its turn comes.
    written = [place for place, value in places if _write_if_different(place, value)]
    try:
        yield
    finally:
        keys = {(id(place.owner), place.name) for place in written}
        for place, value in current:
            if (id(place.owner), place.name) in keys or (written and place.name == "trainable"):
                _write_if_different(place, value)


def _write_if_different(place: _Place, value: Any) -> bool:
    if is_different := not _are_equal(place.read(), value):
        place.write(value)
    return is_different


def _are_equal(one: Any, other: Any) -> bool:
    if one is other:
        return True
    if isinstance(one, _SCALARS) or isinstance(other, _SCALARS):
        return type(one) is type(other) and one == other
    return bool(np.array_equal(np.asarray(one, object), np.asarray(other, object)))


class _Search:
    """Visits a model's objects in an order that depends only on their structure."""

    def __init__(self, model: keras.Model) -> None:
        self._seen: set[int] = set()
        self._mentioned: set[str] = set()
        # With each place: whether it counts even if no code of the script mentions its name.
        self._found: list[tuple[str, _Place, bool]] = []
        roots = [*layer_adapter.all_layers(model), *variables.optimizers_of(model).values()]
        roots += [*keras.tree.flatten(getattr(model, "loss", None)), *model.metrics]
        self._seen.update(map(id, roots))
        for number, root in enumerate({id(root): root for root in roots}.values()):
            self._enter(root, str(number), 0)

    def places(self) -> list[tuple[str, _Place]]:
        return [
            (path, place)
            for path, place, is_public in self._found
            if is_public or place.name in self._mentioned
        ]

    def _visit(self, place: _Place, value: Any, path: str, depth: int, is_public: bool) -> None:
        if _is_data(value):
            self._found.append((path, place, is_public))
        elif depth < _MAX_DEPTH and id(value) not in self._seen:
            self._seen.add(id(value))
            self._enter(value, path, depth + 1)

    def _enter(self, value: Any, path: str, depth: int) -> None:
        kind = type(value)
        if code_objects.is_function_of_script(value):
            self._enter_function(value, path, depth)
        elif kind is types.MethodType:
            self._enter_all({"self": value.__self__, "func": value.__func__}, path, depth)
        elif kind is functools.partial:
            self._enter_all({"func": value.func, "keywords": value.keywords}, path, depth)
        elif _has_members(value):
            is_keras = isinstance(value, _OF_KERAS)
            if isinstance(value, keras.Layer):
                self._found.append((f"{path}.trainable", _Place(value, "trainable"), True))
            for name, member in list(_members(value).items()):
                if type(name) is str and name not in _BOOKKEEPING and not name.startswith("__"):
                    is_public = is_keras and not name.startswith("_")
                    # Keras' private objects hold no settings of the script.
                    if (
                        is_public
                        or not is_keras
                        or _is_data(member)
                        or is_of_project(kind.__module__)
                    ):
                        inner = code_objects.function_in(member) if kind is type else member
                        self._visit(_Place(value, name), inner, f"{path}.{name}", depth, is_public)
            classes = (base for base in kind.__mro__ if is_of_project(base.__module__))
            self._enter_all({base.__name__: base for base in classes}, path, depth)

    def _enter_all(self, parts: Mapping[str, Any], path: str, depth: int) -> None:
        for name, part in parts.items():
            if not _is_data(part):
                self._visit(_Place(None, name), part, f"{path}.{name}", depth, False)

    def _enter_function(self, function: types.FunctionType, path: str, depth: int) -> None:
        code, namespace = function.__code__, function.__globals__
        self._mentioned |= code_objects.names_in(code)
        for name in sorted(code_objects.operands_of(code, "LOAD_GLOBAL") & namespace.keys()):
            self._visit(_Place(namespace, name), namespace[name], f"{path}.{name}", depth, True)
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        for name, value in code_objects.closure_of(function).items():
            self._visit(_Place(cells[name], name), value, f"{path}.{name}", depth, True)


def _members(owner: Any) -> Mapping[Any, Any]:
    if isinstance(owner, dict):
        # A subclass may refuse to be iterated.
        return dict(dict.items(owner))
    return vars(owner) if isinstance(owner, type) else code_objects.attributes_of(owner)


def _has_members(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, dict):
        return dict.__len__(value) <= _MAX_ITEMS
    if issubclass(kind, type | types.ModuleType):
        return is_of_project(value.__module__ if issubclass(kind, type) else value.__name__)
    # The input and the callbacks may change their attributes on other threads.
    if issubclass(kind, keras.callbacks.Callback | keras.utils.PyDataset):
        return False
    return issubclass(kind, (*_OF_KERAS, *_NAMESPACES)) or is_of_project(kind.__module__)


def _is_data(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, list | tuple) and not is_of_project(kind.__module__):
        return 0 < len(value) <= _MAX_ITEMS and all(isinstance(item, _SCALARS) for item in value)
    if issubclass(kind, tf.Tensor) and not tf.is_symbolic_tensor(value):
        return value.dtype.is_floating and value.shape.num_elements() <= _MAX_ITEMS
    if kind is np.ndarray:
        return value.dtype.kind in "biuf" and value.size <= _MAX_ITEMS
    return issubclass(kind, _SCALARS)
