"""Finds the variables that an eager step refers to, before the step runs.

A graph lists its variables, but an eager step needs them earlier: for their initial broadcast, and
to restore them from a peer. The list must be the same on all workers, whichever branches their
examples take and whichever other models they keep. So it follows from the step's code.

The walk follows closures, the global variables that the project's functions read, and everything
that Keras' objects hold. Of any other object, it follows only the attributes that those functions
mention. `eager_steps.py` detects the variables that it misses.
"""

import collections
import contextlib
import functools
import numbers
import types
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.known_code import code_objects
from tf_syncdist.tf_internals.known_code.project_files import is_of_project
from tf_syncdist.tf_internals.known_code.stock_steps import OUTSIDE_OF_STEPS

# A longer container counts as data, such as a replay buffer, which would slow down every step.
_MAX_ITEMS = 1000
_PLAIN = frozenset({bool, bytes, float, int, str, types.NoneType})
_LEAVES = (numbers.Number, np.ndarray, tf.Tensor, keras.KerasTensor, tf.distribute.Strategy)
_CONTAINERS = (dict, list, tuple, set, frozenset, collections.deque)
_MUTABLE_TABLES = (tf.lookup.experimental.MutableHashTable, tf.lookup.experimental.DenseHashTable)
_NOT_FOLLOWED = OUTSIDE_OF_STEPS | layer_adapter.LINKS_TO_OTHER_MODELS
# They mention all attributes of an object, but a step does not call them.
_CONSTRUCTORS_AND_HELPERS = {"__init__", "__post_init__", "__repr__", "__eq__", "__getstate__"}


class References(NamedTuple):
    variables: list[tf.Variable]
    optimizers: list[keras.optimizers.Optimizer]
    tables: list[tf.lookup.experimental.MutableHashTable]


def references_of(*roots: Any) -> References:
    """Returns what a step can reach from `roots`: its function and its arguments."""
    walk = _ReferenceWalk()
    walk.run(roots)
    return walk.found


class _ReferenceWalk:
    def __init__(self) -> None:
        self.found = References([], [], [])
        self._pending: list[Any] = []
        # Holds the objects, so that their IDs stay unique.
        self._seen: dict[int, Any] = {}
        self._names = {"__wrapped__"}
        # By name, the attributes that no function has mentioned so far.
        self._unmentioned: dict[str, list[Any]] = collections.defaultdict(list)

    def run(self, roots: Iterable[Any]) -> None:
        self._pending += roots
        while self._pending:
            value = self._pending.pop()
            if type(value) not in _PLAIN and id(value) not in self._seen:
                self._seen[id(value)] = value
                # No object of the script, such as an expired proxy, may keep it from training.
                with contextlib.suppress(Exception):
                    self._visit(value)

    def _visit(self, value: Any) -> None:
        if isinstance(value, _CONTAINERS):
            self._visit_container(value.values() if isinstance(value, dict) else value)
        elif isinstance(value, tf.Variable):
            self.found.variables.append(value)
        elif isinstance(value, _MUTABLE_TABLES):
            self.found.tables.append(value)
        elif isinstance(value, types.FunctionType):
            self._visit_function(value)
        elif isinstance(value, types.MethodType):
            self._pending += [value.__func__, value.__self__]
        elif isinstance(value, functools.partial):
            self._pending += [value.func, value.args, value.keywords]
        elif isinstance(value, tf.types.experimental.ConcreteFunction):
            self._pending += value.variables
        elif isinstance(value, tf.types.experimental.PolymorphicFunction):
            self._pending.append(value.python_function)
        elif isinstance(value, types.ModuleType):
            self._follow_if_mentioned(vars(value) if is_of_project(value.__name__) else {})
        elif isinstance(value, type):
            self._visit_class(value)
        elif not isinstance(value, _LEAVES):
            self._visit_instance(value)

    def _visit_container(self, items: Collection[Any]) -> None:
        if len(items) <= _MAX_ITEMS or _is_of_model(type(next(iter(items)))):
            self._pending += items

    def _visit_function(self, function: types.FunctionType) -> None:
        # A library's wrapper may hold the script's function or model.
        self._pending += code_objects.closure_of(function).values()
        outer = function.__globals__
        if is_of_project(outer.get("__name__")):
            self._pending += [function.__defaults__, function.__kwdefaults__]
            self._pending += map(
                outer.get, code_objects.operands_of(function.__code__, "LOAD_GLOBAL")
            )
            self._mention(code_objects.names_in(function.__code__))

    def _visit_class(self, kind: type) -> None:
        if not is_of_project(kind.__module__):
            return
        self._pending += kind.__bases__
        libraries = [base for base in kind.__mro__ if not is_of_project(base.__module__)]
        for name, member in vars(kind).items():
            function = code_objects.function_in(member)
            # Python calls special methods, and a library calls those that it has defined.
            is_hook = name.startswith("__") or any(name in vars(base) for base in libraries)
            if is_hook and name not in _CONSTRUCTORS_AND_HELPERS:
                self._pending.append(function)
            else:
                self._follow_if_mentioned({name: function})

    def _visit_instance(self, value: Any) -> None:
        kind, attributes = type(value), code_objects.attributes_of(value)
        self._pending.append(kind)
        if isinstance(value, keras.optimizers.Optimizer):
            self.found.optimizers.append(value)
        if _is_of_model(kind):
            self._pending += (v for name, v in attributes.items() if name not in _NOT_FOLLOWED)
        elif not kind.__module__.startswith("tf_syncdist."):
            self._follow_if_mentioned(attributes)

    def _follow_if_mentioned(self, attributes: Mapping[str, Any]) -> None:
        for name, value in attributes.items():
            (self._pending if name in self._names else self._unmentioned[name]).append(value)

    def _mention(self, names: set[str]) -> None:
        self._names |= names
        for name in names:
            self._pending += self._unmentioned.pop(name, ())


def _is_of_model(kind: type) -> bool:
    """Returns whether a class is that of a part of a model, which its library's code may use."""
    if issubclass(kind, keras.callbacks.Callback | keras.utils.PyDataset):
        return False
    is_of_keras = any(base.__module__.startswith(("keras.", "tf_keras.")) for base in kind.__mro__)
    return is_of_keras or issubclass(kind, tf.Variable | layer_adapter.AutoTrackable)
