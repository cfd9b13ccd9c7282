"""Hashes the objects that are passed to `fit`, and the variables that the script's code reads.

The script's source does not show a rate that it has drawn at random or read from a file. Such a
value reaches training through the configuration of a Keras object, or through a closure, a global
variable or an attribute that a function names. This module follows those references. It executes
none of the script's own code, except `get_config` in a functional model.
"""

import argparse
import collections
import enum
import functools
import numbers
import os
import types
from collections.abc import Collection, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import flags

from tf_syncdist.checkpoints.fingerprints import (
    array_hashes,
    input_files,
    keras_configs,
    pipeline_graphs,
)
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import input_adapter, variables
from tf_syncdist.tf_internals.known_code.code_objects import (
    attributes_of,
    closure_of,
    function_in,
    names_in,
    parts_of,
)
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

# Keeps a long chain of references below Python's recursion limit.
_MAX_DEPTH = 40
# NumPy takes 128 bits from the operating system; a script's seed is smaller.
_MIN_SYSTEM_ENTROPY = 2**96
# Keras calls these methods, but not for a training step.
_NOT_TRAINING = {
    *("__init__", "__repr__", "compile", "from_config", "get_config", "save", "summary"),
    *("compute_metrics", "evaluate", "fit", "metrics", "predict", "predict_step", "test_step"),
}
_READS_ANY_FIELD = {"asdict", "astuple", "getattr", "vars", "__dict__"}
_PLAIN = {bool, int, float, str, bytes}
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
_CALLABLES = (types.FunctionType, types.MethodType, functools.partial)


class ValueWalk:
    """One traversal of the objects that belong to an argument of `fit`.

    Args:
        is_data: Whether the objects are training data. Then the settings of other libraries'
            objects count too.
        skips_layers: Whether to leave out the models and layers that are reached.
        skips_texts: Whether to leave out strings. Outside of the data, paths are always left out.

    Attributes:
        names: The global variables and attributes that the script's functions have mentioned.
        unchecked: Names what could not be described.
        with_numbers: The keys of `values` that hold a Python number.
        with_arrays: Those that hold an array or a list.
        with_seeds: Those that hold a seed, which the script may draw in each start.
        has_paths: Whether the data names any files.
        orders: The order of each list of examples, which `values` leaves out.
    """

    def __init__(
        self, is_data: bool = False, skips_layers: bool = False, skips_texts: bool = False
    ) -> None:
        self.names: set[str] = set()
        self.unchecked: set[str] = set()
        self.with_numbers: set[str] = set()
        self.with_arrays: set[str] = set()
        self.with_seeds: set[str] = set()
        self.orders: list[int] = []
        self.has_paths = self._skips_folders = False
        # The name of each field of a dataclass that holds a text, by its key in `values`.
        self._text_fields: dict[str, str] = {}
        # Like `names`, without the methods that `dataclass` generates, which mention every field.
        self._written_names: set[str] = set()
        self._is_data, self.skips_layers, self._skips_texts = is_data, skips_layers, skips_texts
        self._values: dict[str, list[int]] = collections.defaultdict(list)
        # Holds the objects, so that their IDs stay unique.
        self._seen: dict[int, object] = {}
        # A dataset may hold a million objects of one class, and refer to an array several times.
        self._parameters: dict[type, set[str]] = {}
        self._checksums: dict[int, tuple[object, int]] = {}
        self._classes: dict[tuple, tuple[object, set[str]]] = {}
        self._depth = 0

    @property
    def values(self) -> dict[str, int]:
        """The hash of each variable and attribute that was found, by a phrase that names it."""
        unread = self._unread_text_fields()
        return {k: stable_hash(hashes) for k, hashes in self._values.items() if k not in unread}

    def without_folders(self) -> ValueWalk:
        """Returns a new walk of the data, which describes local files by their names and sizes."""
        walk = ValueWalk(is_data=True)
        walk._skips_folders, walk._checksums = True, self._checksums
        return walk

    def discard_values(self, phrase: str) -> None:
        self._values.clear()
        self.unchecked.add(phrase)

    def _unread_text_fields(self) -> set[str]:
        """A configuration often holds an output folder or a name that training never reads."""
        if self._is_data or self._written_names & _READS_ANY_FIELD:
            return set()
        return {key for key, name in self._text_fields.items() if name not in self._written_names}

    def digest(self, value: Any) -> int:
        """Returns the hash of a value, without the variables that are recorded in `values`."""
        return stable_hash([self._describe(value, ())])

    def _describe(self, value: Any, names: Collection[str]) -> object:
        """Returns a description with a stable text; `names` are those in the referring code."""
        if value is None or isinstance(value, numbers.Number | np.generic | str | bytes):
            return self._of_scalar(value)
        if self._depth == _MAX_DEPTH:
            return None
        self._depth += 1
        try:
            return self._of_object(value, names)
        except Exception:  # noqa: BLE001 - no object of the script may keep it from training
            self.unchecked.add(f"objects of type `{type(value).__name__}`")
            return None
        finally:
            self._depth -= 1

    def _of_scalar(self, value: Any) -> object:
        if not isinstance(value, str | bytes):
            return str(value)
        if not self._is_data:
            return None if self._skips_texts or _is_path(value) else repr(value)
        return self._of_files([value]) or repr(value)

    def _of_files(self, texts: Any) -> int | None:
        """Returns the hash that replaces a list of paths, if this walk leaves out their folder."""
        is_list = bool(len(texts)) and _is_path(texts[0])
        self.has_paths |= is_list
        return input_files.without_folder(texts) if is_list and self._skips_folders else None

    def _of_array(self, array: Any) -> int:
        is_tensor_of_texts = isinstance(array, tf.Tensor) and array.dtype == tf.string
        if is_tensor_of_texts or (isinstance(array, np.ndarray) and array.dtype.kind in "OSU"):
            if found := self._of_files(np.ravel(array)):
                return found
        if id(array) not in self._checksums:
            self._checksums[id(array)] = array, array_hashes.checksum(array)
        return self._checksums[id(array)][1]

    def _of_object(self, value: Any, names: Collection[str]) -> object:
        if array_hashes.is_array(value):
            return self._of_array(value)
        if isinstance(value, os.PathLike):
            return self._of_scalar(os.fspath(value))
        if isinstance(value, enum.Enum | range | slice | np.dtype | tf.DType):
            return str(value)
        if isinstance(value, keras.Variable | tf.Variable):
            return _of_variable(value)
        if isinstance(value, tf.data.Dataset):
            return pipeline_graphs.digest(value, self.digest, self._of_array)
        if isinstance(value, Mapping | list | tuple | set | frozenset):
            return self._of_container(value, names)
        if isinstance(value, types.ModuleType):
            if is_of_project(value.__name__) and self._is_new(value, names):
                self._record(value.__name__, _named(vars(value), names), names)
            return None
        kind = type(value).__name__
        if self.skips_layers and isinstance(value, keras.Layer):
            return kind
        return (kind, self._of_instance(value, names)) if self._is_new(value, names) else kind

    def _is_new(self, value: Any, names: Collection[str] = ()) -> bool:
        # Each function may name other attributes of a module or a configuration object.
        is_namespace = isinstance(value, (types.ModuleType, type, flags.FlagValues, *_NAMESPACES))
        has_settings = is_namespace or hasattr(type(value), "__dataclass_fields__")
        key = hash((id(value), frozenset(names))) if has_settings else id(value)
        is_new = key not in self._seen
        self._seen[key] = value
        return is_new

    def _of_container(self, container: Any, names: Collection[str]) -> object:
        if id(container) in self._seen:
            # It contains itself.
            return None
        self._seen[id(container)] = container
        try:
            if isinstance(container, Mapping):
                is_dict = isinstance(container, dict)
                # Of a configuration, a function reads only the keys that it mentions.
                # Any other mapping than a dict may load its values from files.
                items = _named(container, names) or (container if is_dict else {})
                if "seed" in items:
                    self._record("a configuration", {"seed": items["seed"]}, ())
                    items = {key: item for key, item in items.items() if key != "seed"}
                pairs = (
                    (self._describe(k, ()), self._describe(v, names)) for k, v in items.items()
                )
                return stable_hash(sorted(map(str, pairs)))
            if self._is_data and isinstance(container, list) and {*map(type, container)} <= _PLAIN:
                return self._of_files(container) or stable_hash([list(container)])
            described = (self._describe(item, names) for item in container)
            is_set = isinstance(container, set | frozenset)
            return stable_hash(sorted(map(str, described)) if is_set else described)
        finally:
            del self._seen[id(container)]

    def _of_instance(self, value: Any, names: Collection[str]) -> object:
        if isinstance(value, types.FunctionType):
            return self._of_function(value)
        if isinstance(value, types.MethodType):
            return self._describe((value.__func__, value.__self__), names)
        if isinstance(value, functools.partial):
            return self._describe((value.func, value.args, value.keywords), ())
        if isinstance(value, types.GeneratorType):
            frame = getattr(value, "gi_frame", None)
            return frame and self._of_code(frame.f_code, frame.f_globals, dict(frame.f_locals))
        if isinstance(value, type):
            return value.__name__, self._of_class(value, names)[0]
        if isinstance(value, flags.FlagValues):
            self._record("FLAGS", {n: value[n].value for n in names if n in value}, names)
            return None
        if isinstance(value, np.random.Generator):
            entropy = getattr(value.bit_generator.seed_seq, "entropy", None)
            return entropy if isinstance(entropy, int) and entropy < _MIN_SYSTEM_ENTROPY else None
        code, own_names = self._of_class(type(value), names)
        attributes = attributes_of(value)
        is_read = is_of_project(type(value).__module__) or isinstance(value, _NAMESPACES)
        read = _named(attributes, own_names) if is_read else {}
        parameters = _named(attributes, self._parameters_that_count(value) - self._drawn(value))
        for name in getattr(type(value), "__dataclass_fields__", ()):
            if isinstance(read.get(name), str | os.PathLike) and name not in parameters:
                # The constructor holds the field's default.
                owners = (type(value).__name__, "__init__")
                self._text_fields |= {_key_of(name, owner): name for owner in owners}
        self._record(type(value).__name__, parameters | read, own_names)
        return code, self._of_configured(value, attributes)

    def _drawn(self, value: Any) -> set[str]:
        """Keras draws an initializer's seed unless its configuration has one."""
        return {"seed"} if isinstance(value, keras.Initializer) else set()

    def _parameters_that_count(self, value: Any) -> set[str]:
        """Returns the constructor's parameters of a library's object that has no `get_config`."""
        library = type(value).__module__.partition(".")[0]
        is_source = self._is_data and library not in ("tensorflow", "tf_syncdist", "logging")
        if not (is_source or isinstance(value, keras.callbacks.Callback)):
            return set()
        kind = type(value)
        if kind not in self._parameters:
            bases = (base for base in kind.__mro__ if base is not keras.utils.PyDataset)
            inherited = (base for base in bases if not is_of_project(base.__module__))
            self._parameters[kind] = keras_configs.parameters_of(inherited)
        return self._parameters[kind]

    def _of_configured(self, value: Any, attributes: Mapping[str, Any]) -> object:
        """Describes the configuration of a Keras object, and the functions that it holds."""
        if isinstance(value, tf.types.experimental.Callable):
            return self._describe(getattr(value, "python_function", None), ())
        if not keras_configs.is_configurable(value):
            return None
        # A configuration has only the names of functions and classes.
        for name in sorted(attributes):
            held = attributes[name]
            is_own = is_of_project(type(held).__module__) and keras_configs.is_configurable(held)
            if isinstance(held, _CALLABLES) or (is_own and not isinstance(held, keras.Layer)):
                if name not in ("call", "build") and not name.endswith("_function"):
                    self._record(type(value).__name__, {name: held}, ())
        return self._describe(keras_configs.configuration(value), ())

    def _of_class(self, kind: type, names: Collection[str]) -> tuple[object, set[str]]:
        """Describes the script's part of a class; also returns `names` and those of its methods."""
        key = (kind, frozenset(names))
        if key not in self._classes:
            self._classes[key] = self._of_new_class(kind, names)
        return self._classes[key]

    def _of_new_class(self, kind: type, names: Collection[str]) -> tuple[object, set[str]]:
        members: dict[str, Any] = {}
        for base in reversed(kind.__mro__):
            members |= vars(base) if is_of_project(base.__module__) else {}
        methods = {
            name: method
            for name, member in members.items()
            if isinstance(method := function_in(member), types.FunctionType)
        }
        if any(base.__module__.startswith("keras.") for base in kind.__mro__):
            methods = _used_in_training(kind, methods, names)
        own_names = set(names).union(*(names_in(method.__code__) for method in methods.values()))
        data = {k: v for k, v in _named(members, own_names).items() if k not in methods}
        self._record(kind.__name__, data, own_names)
        return self._describe(methods, ()), own_names

    def _of_function(self, function: types.FunctionType) -> object:
        code = function.__code__
        closure = closure_of(function)
        if not is_of_project(function.__globals__.get("__name__")):
            # A library's wrapper may hold the script's function, directly or in a helper object.
            held = [
                v for value in closure.values() for v in (value, input_adapter.generator_in(value))
            ]
            inner = [self._describe(value, ()) for value in held if isinstance(value, _CALLABLES)]
            return function.__name__, inner
        defaults = function.__defaults__ or ()
        parameters = code.co_varnames[code.co_argcount - len(defaults) : code.co_argcount]
        closure |= dict(zip(parameters, defaults, strict=False)) | (function.__kwdefaults__ or {})
        return self._of_code(code, function.__globals__, closure)

    def _of_code(self, code: types.CodeType, outer: Mapping[str, Any], own: Mapping) -> object:
        names = names_in(code)
        self.names |= names
        if not (code.co_filename == "<string>" and code.co_name.startswith("__")):
            self._written_names |= names
        self._record(code.co_name, {**_named(outer, names), **own}, names)
        # A notebook has no source file that would show an edit.
        return [
            (part.co_code, part.co_names, self._describe(_constants_in(part), ()))
            for part in parts_of(code)
        ]

    def _record(self, owner: str, found: Mapping[str, Any], names: Collection[str]) -> None:
        for name in sorted(found):
            if name not in keras_configs.NOT_SETTINGS and not name.startswith("__"):
                value = _as_input(found[name]) if self._is_data else found[name]
                key = _key_of(name, owner)
                if value is not found[name] and isinstance(found[name], list | np.ndarray):
                    if not isinstance(found[name], np.memmap):
                        self.orders.append(array_hashes.checksum(np.argsort(found[name])))
                if name.lower() == "seed":
                    self.with_seeds.add(key)
                elif type(value) in (bool, int, float):
                    self.with_numbers.add(key)
                elif isinstance(value, list) or array_hashes.is_array(value):
                    self.with_arrays.add(key)
                described = stable_hash([self._describe(value, names)])
                self._values[key].append(described)


def _used_in_training(
    kind: type, methods: Mapping[str, types.FunctionType], names: Collection[str]
) -> dict[str, types.FunctionType]:
    """Returns the methods of a Keras object that Keras' step or the referring code can reach.

    What the constructor does shows in the attributes that those methods read.
    """
    bases = [base for base in kind.__mro__ if not is_of_project(base.__module__)]
    hooks = (name for name in methods if any(hasattr(base, name) for base in bases))
    protocols = (name for name in methods if name.startswith("__"))
    reached = [*{*hooks, *protocols, *methods.keys() & set(names)} - _NOT_TRAINING]
    for name in reached:
        reached += names_in(methods[name].__code__) & methods.keys() - {*reached, "__init__"}
    return {name: methods[name] for name in sorted(reached)}


def _is_path(value: object) -> bool:
    return "/" in value if isinstance(value, str) else isinstance(value, bytes) and b"/" in value


def _key_of(name: str, owner: str) -> str:
    return f"the value of `{name}` in `{owner}`"


def _as_input(value: Any) -> Any:
    """Leaves out the content of a mapped file, and the order of a list of examples.

    A `PyDataset` often shuffles its indices or file names without a seed when it is created.
    """
    if isinstance(value, np.memmap):
        return value.filename, value.shape
    if type(value).__module__.startswith("h5py."):
        return repr(value)
    if isinstance(value, np.ndarray) and value.ndim == 1 and value.dtype.kind in "iuSU":
        unique = np.unique(value)
        return unique if len(unique) == len(value) else value
    if isinstance(value, list) and {*map(type, value)} in ({int}, {str}):
        return sorted(value) if len(set(value)) == len(value) else value
    return value


def _of_variable(variable: Any) -> object:
    """A scalar may be a hyperparameter, such as the weight of a loss; weights may be random."""
    inner = getattr(variable, "value", None) if isinstance(variable, keras.Variable) else variable
    if not isinstance(inner, tf.Variable) or variable.shape != () or inner.trainable:
        return tuple(variable.shape)
    return str(variables.read([inner])[0])


def _named(namespace: Mapping[Any, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: namespace[name] for name in sorted(names) if name in namespace}


def _constants_in(code: types.CodeType) -> list[Any]:
    return [constant for constant in code.co_consts if not isinstance(constant, types.CodeType)]
