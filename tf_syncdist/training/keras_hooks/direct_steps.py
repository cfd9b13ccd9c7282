"""Calls the traced training step directly while consecutive batches have the same shapes.

For every call, `tf.function` derives the type of the batch, looks up the matching trace and binds
the arguments. That is a large part of the step of a small model, and more workers do not shorten
it. The batches of one iterator share their structure and dtypes, so equal shapes always select the
same trace.
"""

import dataclasses
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.data.iterators import FitIterator
from tf_syncdist.training.tf_internals import adapter

# The first call of a `tf.function` may create variables, and the second may trace it again.
_ORDINARY_CALLS = 2


@dataclasses.dataclass
class _Streak:
    """Consecutive batches with the same shapes, and the direct call for them once it is known."""

    shapes: list | None
    length: int = 0
    call: Callable[[list], Any] | None = None


def make_train_function(
    _: Any, original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any
) -> Any:
    """Replaces `Model.make_train_function`, and wraps each new function that Keras creates."""
    previous = model.train_function
    result = original(model, *args, **kwargs)
    if model.train_function is not previous:
        step = adapter.step_function_of(model.train_function)
        if step is not None:
            model.train_function = _with_direct_calls(model.train_function, step)
    return result


def _with_direct_calls(train_function: Callable, step: Any) -> Callable:
    """Wraps Keras' `train_function`, which reads a batch and passes it to the function `step`."""
    streaks: weakref.WeakKeyDictionary[FitIterator, _Streak] = weakref.WeakKeyDictionary()

    @adapter.own_code
    def train(iterator: Any) -> Any:
        if not isinstance(iterator, FitIterator) or tf.config.functions_run_eagerly():
            return train_function(iterator)
        batch = next(iterator)
        leaves = tf.nest.flatten(batch)
        shapes = _shapes_of(leaves)
        streak = streaks.get(iterator)
        if streak is None or shapes is None or shapes != streak.shapes:
            streak = streaks[iterator] = _Streak(shapes)
        if streak.length == _ORDINARY_CALLS:
            streak.call = adapter.direct_call(step, batch)
        streak.length += 1
        return train_function(iter([batch])) if streak.call is None else streak.call(leaves)

    return train


def _shapes_of(leaves: list) -> list | None:
    """Returns the shapes of a batch's tensors, or `None` unless all of them are dense."""
    tensors = [leaf for leaf in leaves if leaf is not None]
    if not all(isinstance(tensor, tf.Tensor) for tensor in tensors):
        return None
    return [tensor.shape.as_list() for tensor in tensors]
