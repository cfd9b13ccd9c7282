"""The layers of Keras and functions of TensorFlow that are taken to treat examples separately."""

import inspect
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.known_code import keras_code

# Layers of Keras that run code of the program, or that reduce over the batch.
_ANALYZED = ("Lambda", "MelSpectrogram", "TFSMLayer")
_OUTSIDE_OF_CALL = {"__init__", "build", "from_config", "get_config"}
# These mix examples only for some data or random numbers, so an experiment could miss them.
_MIXING = ("Equalization", "Mosaic", "RandAugment")

# Functions that have too many operations for rules, with their arguments that hold examples.
PER_EXAMPLE_FUNCTIONS = {
    (tf.nn, "ctc_loss"): ("labels", "logits", "label_length", "logit_length"),
    (tf.nn, "nce_loss"): ("labels", "inputs", "sampled_values"),
    (tf.nn, "sampled_softmax_loss"): ("labels", "inputs", "sampled_values"),
    (tf.signal, "inverse_stft"): ("stfts",),
    (tf.signal, "stft"): ("signals",),
}
# The last axes of these arguments belong to one signal, so the batch axis must precede them.
_SIGNAL_AXES = {"signals": 1, "stfts": 2}


def batch_axes(
    function: Callable, of_examples: tuple[str, ...], args: tuple, kwargs: dict
) -> list[tuple[Any, int | None]]:
    """Pairs the arguments of one of `PER_EXAMPLE_FUNCTIONS` with the batch axes that it requires.

    The axis is `None` if an argument must not depend on the examples.
    """
    bound = inspect.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    pairs = []
    for name, argument in bound.arguments.items():
        for value in tf.nest.flatten(argument):
            is_time_major = name == "logits" and bound.arguments["logits_time_major"]
            is_batch = name in of_examples and _rank(value) > _SIGNAL_AXES.get(name, 0)
            pairs.append((value, int(is_time_major) if is_batch else None))
    return pairs


def _rank(value: Any) -> int:
    return (value.shape.rank or 0) if tf.is_tensor(value) else 0


def is_builtin(layer: keras.Layer) -> bool:
    """Returns whether a layer and its sublayers are stock Keras, per-example, and add no loss."""
    return all(map(_is_builtin_itself, layer_adapter.all_layers(layer)))


def is_known_to_mix(layer: keras.Layer) -> bool:
    """Returns whether a layer is one of Keras' own that blend the examples of a batch."""
    kinds = (kind for kind in type(layer).__mro__ if kind.__module__.startswith("keras."))
    return any(kind.__name__ in _MIXING for kind in kinds)


def may_mix_in_parts(layer: keras.Layer) -> bool:
    """Returns whether a layer that mixes examples learns as well from a part of the batch.

    `MixUp` and `CutMix` draw random partners. `step/batch_statistics.py` handles normalization.
    """
    layers = keras.layers
    return isinstance(layer, layers.BatchNormalization | layers.CutMix | layers.MixUp)


def _is_builtin_itself(layer: keras.Layer) -> bool:
    if layer.activity_regularizer is not None or not _is_called_by_keras_code(layer):
        return False
    for name in ("activation", "recurrent_activation"):
        activation = getattr(layer, name, None)
        # A layer that serves as an activation is checked as a sublayer.
        if callable(activation) and not isinstance(activation, keras.Layer):
            if not keras_code.is_known_function(activation):
                return False
    # A functional model may apply `keras.ops` between its layers.
    if not all(isinstance(step, keras.Layer) for step in getattr(layer, "operations", ())):
        return False
    return 0 not in keras.tree.flatten(getattr(layer, "axis", ()))


def _is_called_by_keras_code(layer: keras.Layer) -> bool:
    kind = type(layer)
    if any(keras_code.is_keras_class(b) and b.__name__ in _ANALYZED for b in kind.__mro__):
        return False
    overridden = keras_code.overridden_methods(layer)
    if isinstance(layer, keras.Model):
        # A model's `call` only passes tensors between its layers.
        return overridden.isdisjoint({"call", "__call__"})
    # A subclass may override a method that `call` uses.
    return overridden <= _OUTSIDE_OF_CALL
