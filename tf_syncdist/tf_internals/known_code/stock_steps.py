"""Recognizes the training steps for which one trace can serve all batch sizes.

Plain Keras traces a step with a static batch size first. A trace with an unknown size computes the
same under two conditions:

1. The step runs only Keras' own code, which supports both (`settings_of`).
2. All other dimensions stay static, because Keras aligns labels, weights and outputs by them
   (`requiring_static_dimensions`).
"""

import contextlib
import enum
import numbers
import types
from collections.abc import Callable, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.known_code import keras_code
from tf_syncdist.tf_internals.replacing import replaced_here

# Attributes that `fit`, `evaluate` and `predict` set on a model, and that no step reads.
OUTSIDE_OF_STEPS = frozenset(
    """history predict_function stop_evaluating stop_predicting stop_training test_function
    train_function""".split()
)
_CONSTANTS = (
    numbers.Number,
    str,
    bytes,
    enum.Enum,
    types.NoneType,
    types.EllipsisType,
    np.generic,
    tf.DType,
)


class StaticSizeNeededError(Exception):
    """Ends the attempt to trace a step for all batch sizes."""


class _CustomCodeError(Exception):
    """A model refers to a function or an object that is not known to be Keras' own."""


def settings_of(model: keras.Model) -> list | None:
    """Returns the Python values that a trace of a model's step contains, for a later comparison.

    Returns `None` unless all layers, losses, metrics and optimizers are Keras' own, together with
    all that they refer to, such as activations, regularizers and schedules.
    """
    walk = _SettingsWalk()
    try:
        walk.visit(model)
    except _CustomCodeError:
        return None
    return walk.values


def is_stock_step(model: keras.Model) -> bool:
    """Returns whether a model's steps run only Keras' own code."""
    return settings_of(model) is not None


def requiring_static_dimensions() -> contextlib.AbstractContextManager:
    """Returns a context in which only the first dimension of a layer's output may be unknown.

    Otherwise the layer, or the operation between two layers, raises `StaticSizeNeededError`.
    """
    return replaced_here(keras.Operation, "__call__", _call_with_static_dimensions)


def _call_with_static_dimensions(original: Callable, /, *args: Any, **kwargs: Any) -> Any:
    outputs = original(*args, **kwargs)
    for output in filter(tf.is_symbolic_tensor, keras.tree.flatten(outputs)):
        if output.shape.rank is None or not output.shape[1:].is_fully_defined():
            raise StaticSizeNeededError("A dimension depends on the static batch size.")
    return outputs


class _SettingsWalk:
    """Lists the values that are reachable from a model, and rejects any of an unknown kind."""

    def __init__(self) -> None:
        self.values: list = []
        self._visited: set[int] = set()
        self._known_classes: set[type] = set()

    def visit(self, value: Any) -> None:
        if isinstance(value, _CONSTANTS):
            self.values.append(value)
        elif isinstance(value, np.ndarray):
            self.values.append(hash(value.tobytes()))
        elif isinstance(value, tf.Tensor | tf.Variable | tf.TensorShape | keras.KerasTensor):
            # A graph reads a variable in each step, and the others are immutable.
            self.values.append(id(value))
        elif isinstance(value, types.FunctionType) and keras_code.is_known_function(value):
            self.values.append(value)
        elif isinstance(value, types.ModuleType) and value.__name__.startswith("keras."):
            self.values.append(value)
        elif isinstance(value, slice):
            self.visit([value.start, value.stop, value.step])
        elif isinstance(value, Mapping):
            self.visit(list(value.items()))
        elif isinstance(value, list | tuple | set | frozenset):
            for item in value:
                self.visit(item)
        elif id(value) not in self._visited:
            self._visited.add(id(value))
            self._check_methods(value)
            # Two classes may have equal settings or none, as constraints and regularizers do.
            self.values.append(type(value))
            self.visit(_parts_of(value))

    def _check_methods(self, value: Any) -> None:
        kind = type(value)
        if kind not in self._known_classes:
            if not keras_code.is_keras_class(kind) or keras_code.overridden_in_class(kind):
                raise _CustomCodeError
            self._known_classes.add(kind)
        if not hasattr(value, "__dict__") or keras_code.overridden_in_instance(value):
            raise _CustomCodeError


def _parts_of(owner: Any) -> list:
    """Returns the attributes of one of Keras' objects, without its private bookkeeping."""
    parts: list = [
        (name, value)
        for name, value in vars(owner).items()
        if name not in OUTSIDE_OF_STEPS
        if not name.startswith("_") or callable(value) or isinstance(value, float)
    ]
    if isinstance(owner, keras.Variable):
        parts += [owner.trainable, owner.overwrite_with_gradient]
    if isinstance(owner, keras.Layer):
        parts += [owner.trainable, owner.dtype_policy.name, owner.weights]
    return [*parts, *layer_adapter.private_parts(owner)]
