"""Converts the Python values of a script to trees that hold no code, and back.

Unlike `value_trees`, it keeps the type of each value, so that a restored deque or tensor is one
again. A plain value stands for itself, and any other becomes a pair of its kind and its content.
Checkpoints contain these trees, so a change needs a new checkpoint format.
"""

import collections
import datetime
import enum
import pathlib
import random
import time
import types
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import adapter, variables
from tf_syncdist.transport.session.state_transfer import fingerprint

PLAIN = frozenset({bool, bytes, float, int, str, types.NoneType})
CLOCKS: dict[str, Callable[[], Any]] = {
    "time": time.time,
    "monotonic": time.monotonic,
    "perf_counter": time.perf_counter,
    "now": datetime.datetime.now,
}

# Limits the time for one value. The items of a container of plain values do not count.
_MAX_PARTS = 50_000
# A summary has only a checksum of an array that is larger than this.
_MAX_SUMMARY_BYTES = 2**16

_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset, collections.deque)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
_DEFAULT_FACTORIES = {f"default {kind.__name__}": kind for kind in (list, dict, set, int, float)}
_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


class UnsupportedValueError(Exception):
    """A value cannot be encoded, or cannot be rebuilt in this process."""


class Encoder(NamedTuple):
    """Encodes the values of one callback.

    Attributes:
        clocks: By name, the first reading of each clock that the callback uses. A later reading
            would be meaningless after an interruption, so it is decoded as the current time.
        is_summary: Whether the result only has to show changes, and so omits large arrays.
        on_array: Called with each array, tensor and variable.
    """

    clocks: Mapping[str, Any] = types.MappingProxyType({})
    is_summary: bool = False
    on_array: Callable[[np.ndarray], None] = lambda array: None

    def encode(self, value: Any) -> Any:
        """Returns a copy of a value as a tree, or raises an `UnsupportedValueError`."""
        if not self.is_summary and (clock := self._clock_of(value)):
            return "clock", clock
        remaining = iter(range(_MAX_PARTS))

        def encode_part(part: Any) -> Any:
            if next(remaining, None) is None:
                raise UnsupportedValueError
            return part if type(part) in PLAIN else self._encode_object(part, encode_part)

        try:
            return encode_part(value)
        except RecursionError:
            raise UnsupportedValueError from None

    def _clock_of(self, value: Any) -> str:
        """Returns the name of the clock from which training has read a value, if any."""
        for name, first in self.clocks.items():
            is_comparable = type(value) is type(first) and not getattr(value, "tzinfo", None)
            if is_comparable and first <= value <= CLOCKS[name]():
                return name
        return ""

    def _encode_object(self, value: Any, encode_part: Callable[[Any], Any]) -> tuple[str, Any]:
        kind = type(value)

        def encode_all(items: Collection[Any]) -> list[Any]:
            return list(items) if {*map(type, items)} <= PLAIN else [*map(encode_part, items)]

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
            return "generator", encode_part(_state_of(value))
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
        self.on_array(array)
        # Types that a library has added, such as bfloat16, are known by name only.
        dtype = array.dtype.name if array.dtype.isbuiltin == 2 else array.dtype.str
        is_omitted = self.is_summary and array.nbytes > _MAX_SUMMARY_BYTES
        return dtype, array.shape, fingerprint(array) if is_omitted else array.tobytes()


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
        items = [decode(item, reused.get(index)) for index, item in enumerate(items)]
        return collections.deque(items, max_length) if kind == "deque" else _SEQUENCES[kind](items)
    if kind == "mapping":
        return _decode_mapping(content, own if isinstance(own, dict) else {})
    if kind == "clock":
        return CLOCKS[content]()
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


def assign(variable: Any, value: np.ndarray) -> None:
    """Assigns a Keras or TensorFlow variable. Each device's copy of a metric gets the value."""
    inner = variable.value if isinstance(variable, keras.Variable) else variable
    if adapter.is_sync_on_read(inner):
        variables.assign([inner], [value])
    else:
        inner.assign(value)


def _kind_of(mapping: dict) -> str:
    if not isinstance(mapping, collections.defaultdict):
        return type(mapping).__name__
    for name, factory in _DEFAULT_FACTORIES.items():
        if mapping.default_factory is factory:
            return name
    raise UnsupportedValueError


def _decode_mapping(content: tuple[str, list[Any], list[Any]], own: dict) -> dict:
    kind, keys, values = content
    factory = _DEFAULT_FACTORIES.get(kind)
    found: dict = _MAPPINGS[kind]() if factory is None else collections.defaultdict(factory)
    for key, value in zip(map(decode, keys), values, strict=True):
        found[key] = decode(value, own.get(key))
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
