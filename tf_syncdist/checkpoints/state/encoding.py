"""Converts the Python values of a script to trees that hold no code, and back.

Unlike `value_trees`, it keeps the type of each value, so that a restored deque or tensor is one
again. A plain value stands for itself, and any other becomes a pair of its kind and its content.
Checkpoints contain these trees, so a change needs a new checkpoint format.
"""

import collections
import contextlib
import datetime
import enum
import math
import pathlib
import random
import time
import types
import zlib
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter, variables
from tf_syncdist.transport.collectives import columns

PLAIN = frozenset({bool, bytes, float, int, str, types.NoneType})
# A tree of the kind "clock" names one of these, and stands for its reading when it is decoded.
_CLOCKS: dict[str, Callable[[], Any]] = {
    "time": time.time,
    "monotonic": time.monotonic,
    "perf_counter": time.perf_counter,
    "now": datetime.datetime.now,
}

_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset, collections.deque)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
_DEFAULT_FACTORIES = {f"default {kind.__name__}": kind for kind in (list, dict, set, int, float)}
_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


class UnsupportedValueError(Exception):
    """A value cannot be encoded, or cannot be rebuilt in this process."""


class Encoder(NamedTuple):
    """Copies values into trees.

    Attributes:
        max_bytes: Larger arrays are replaced by a checksum, so that the result only shows changes.
        on_array: Called with each array, tensor and variable.
    """

    max_bytes: float = math.inf
    on_array: Callable[[np.ndarray], None] = lambda array: None

    def encode(self, value: Any) -> Any:
        """Returns a copy of a value as a tree, or raises an `UnsupportedValueError`."""
        try:
            return self._encode(value)
        except RecursionError:
            raise UnsupportedValueError from None

    def _encode_all(self, items: Collection[Any]) -> Any:
        if {*map(type, items)} <= PLAIN:
            return list(items)
        if len(items) >= columns.MIN_ITEMS:
            with contextlib.suppress(columns.NotPackableError):
                return "columns", columns.pack(items, self._concatenate, has_arrays=True)
        return [*map(self._encode, items)]

    def _encode(self, value: Any) -> Any:
        kind, encode_all = _type_of(value), self._encode_all
        if kind in PLAIN:
            return value
        if kind in _SEQUENCES.values():
            return kind.__name__, (encode_all(value), getattr(value, "maxlen", None))
        if kind in _MAPPINGS.values() or kind is collections.defaultdict:
            return "mapping", (_kind_of(value), encode_all(value), encode_all(value.values()))
        if isinstance(value, enum.Enum):
            return "member", (kind.__name__, value.name)
        if isinstance(value, pathlib.Path):
            return "path", str(value)
        if kind is datetime.datetime:
            return "datetime", value.isoformat()
        if kind is datetime.timedelta:
            return "timedelta", value.total_seconds()
        if kind in _GENERATORS:
            return "generator", self._encode(_state_of(value))
        if kind is np.ndarray or isinstance(value, np.generic):
            return "array" if kind is np.ndarray else "scalar", self._encode_array(value)
        if isinstance(value, keras.Variable):
            return "keras variable", self._encode_array(variables.read([value.value])[0])
        if isinstance(value, tf.Variable):
            return "variable", self._encode_array(variables.read([value])[0])
        if isinstance(value, tf.Tensor) and not tf.is_symbolic_tensor(value):
            return "tensor", self._encode_array(value.numpy())
        raise UnsupportedValueError

    def _encode_array(self, value: Any) -> tuple[str, tuple[int, ...], bytes | int]:
        array = np.asarray(value)
        if array.dtype.hasobject or array.dtype.names or array.dtype.kind == "T":
            raise UnsupportedValueError
        dtype, _, data = self._concatenate([array])
        return dtype, array.shape, data

    def _concatenate(self, arrays: Sequence[np.ndarray]) -> tuple[str, tuple[int], bytes | int]:
        for array in arrays:
            self.on_array(array)
        dtype, size = arrays[0].dtype, sum([array.size for array in arrays])
        # Types that a library has added, such as bfloat16, are known by name only.
        name = dtype.name if dtype.isbuiltin == 2 else dtype.str
        if size * dtype.itemsize <= self.max_bytes:
            return name, (size,), b"".join([array.tobytes() for array in arrays])
        checksum = 0
        for array in arrays:
            checksum = zlib.crc32(array.ravel().view(np.uint8).data, checksum)
        return name, (size,), checksum


def decode(tree: Any, own: Any = None) -> Any:
    """Rebuilds a value.

    Args:
        tree: The result of `Encoder.encode`.
        own: The value that the result will replace. Its variables and random generators are
            assigned and reused, and it supplies the class of an enum member.

    Raises:
        UnsupportedValueError: If `own` lacks what is needed, or if a summary lacks an array.
    """
    if not isinstance(tree, tuple):
        return tree
    kind, content = tree
    if kind in _SEQUENCES:
        items, max_length = content
        reused = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
        items = _decode_all(items, reused.get)
        return collections.deque(items, max_length) if kind == "deque" else _SEQUENCES[kind](items)
    if kind == "mapping":
        return _decode_mapping(content, own if isinstance(own, dict) else {})
    if kind == "clock":
        return _CLOCKS[content]()
    if kind == "path":
        return pathlib.Path(content)
    if kind == "datetime":
        return datetime.datetime.fromisoformat(content)
    if kind == "timedelta":
        return datetime.timedelta(seconds=content)
    if kind == "member":
        if not isinstance(own, enum.Enum) or type(own).__name__ != content[0]:
            raise UnsupportedValueError
        return type(own)[content[1]]
    if kind == "generator":
        return _decode_generator(decode(content), own)
    return _decode_array(kind, content, own)


def _decode_all(items: Any, own_at: Callable[[int], Any] = lambda index: None) -> list[Any]:
    if isinstance(items, tuple):
        return columns.unpack(items[1], lambda stored: _decode_array("array", stored, None))
    return [decode(item, own_at(index)) for index, item in enumerate(items)]


def assign(variable: Any, value: np.ndarray) -> None:
    """Assigns a Keras or TensorFlow variable. Each device's copy of a metric gets the value."""
    inner = variable.value if isinstance(variable, keras.Variable) else variable
    if variable_adapter.is_sync_on_read(inner):
        variables.assign([inner], [value])
    else:
        inner.assign(value)


def _type_of(value: Any) -> type:
    """Keras and TensorFlow wrap the containers that are assigned to a layer."""
    if type(value).__module__.startswith(("keras.", "tensorflow.")):
        return next((kind for kind in (list, dict, set) if isinstance(value, kind)), type(value))
    return type(value)


def _kind_of(mapping: dict) -> str:
    if not isinstance(mapping, collections.defaultdict):
        return _type_of(mapping).__name__
    for name, factory in _DEFAULT_FACTORIES.items():
        if mapping.default_factory is factory:
            return name
    raise UnsupportedValueError


def _decode_mapping(content: tuple[str, list[Any], list[Any]], own: dict) -> dict:
    kind, keys, values = content
    factory = _DEFAULT_FACTORIES.get(kind)
    found: dict = _MAPPINGS[kind]() if factory is None else collections.defaultdict(factory)
    keys = _decode_all(keys)
    values = _decode_all(values, lambda index: own.get(keys[index]))
    for key, value in zip(keys, values, strict=True):
        found[key] = value
    return found


def _state_of(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    is_of_numpy = isinstance(generator, np.random.RandomState)
    return generator.get_state(legacy=False) if is_of_numpy else generator.getstate()


def _decode_generator(state: Any, own: Any) -> Any:
    if isinstance(own, np.random.Generator):
        own.bit_generator.state = state
    elif isinstance(own, np.random.RandomState):
        own.set_state(state)
    elif isinstance(own, random.Random):
        own.setstate(state)
    else:
        raise UnsupportedValueError
    return own


def _decode_array(kind: str, content: tuple[str, tuple[int, ...], bytes | int], own: Any) -> Any:
    dtype, shape, data = content
    if not isinstance(data, bytes):
        raise UnsupportedValueError
    array = np.frombuffer(data, dtype).reshape(shape).copy()
    if kind in ("array", "scalar"):
        return array if kind == "array" else array[()]
    if kind == "tensor":
        return tf.constant(array)
    if isinstance(own, keras.Variable | tf.Variable) and tuple(own.shape) == array.shape:
        assign(own, array)
        return own
    create = keras.Variable if kind == "keras variable" else tf.Variable
    return create(array, dtype=array.dtype.name, trainable=False)
