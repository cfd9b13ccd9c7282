"""Placeholders for the outputs of built-in layers, whose operations the analysis does not need.

Tracing a large model takes seconds. Each function returns `None` if the layer has to be called.
"""

import re
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter

# The layers that take most of the time in a convolutional network. They create no masks.
_SLOW_LAYERS = (
    keras.layers.BatchNormalization,
    keras.layers.Conv2D,
    keras.layers.Conv3D,
    keras.layers.DepthwiseConv2D,
    keras.layers.SeparableConv2D,
)
# These keep the shape and the dtype, and a loss finds no logits behind them.
_PLAIN_ACTIVATIONS = [
    keras.activations.get(name) for name in "elu gelu leaky_relu linear relu silu tanh".split()
]
# The batch axis comes first in the input and in the output.
_EQUATION = re.compile(r"([a-z])([a-z]+),([a-z]+)->\1([a-z]+)")

_Shape = list[int | None]


def for_model(model: keras.Layer, inputs: list[tf.Tensor]) -> Any:
    """Returns placeholders for a functional or sequential model's outputs, without calling it.

    They have no logits attached, so a loss may use other operations than in the real step.
    """
    outputs = getattr(model, "outputs", None) if isinstance(model, keras.Model) else None
    # A call would clear the losses that the program has added to the model.
    if not outputs or not _can_skip(model, inputs) or model in layer_adapter.with_losses:
        return None
    if any(
        layer_adapter.MASK in layer_adapter.attachments(output) or output.sparse
        for output in outputs
    ):
        return None
    if any(output.shape[:1] != (None,) or None in output.shape[1:] for output in outputs):
        return None
    structure = _returned_by(model)
    if structure is None:
        return None
    rows = inputs[0].shape[0]
    return keras.tree.map_structure(
        lambda spec: tf.compat.v1.placeholder(spec.dtype, [rows, *spec.shape[1:]]),
        structure,
    )


def _returned_by(model: keras.Model) -> Any:
    """Returns a model's symbolic outputs in the structure that a call has, if that is certain.

    Keras builds losses and metrics for the first structure that they see. If that were a list and
    the real output a tensor, they would silently use its first example only.
    """
    if "call" in vars(model) or not type(model).call.__module__.startswith("keras."):
        return None
    if isinstance(model, keras.Sequential):
        is_single = isinstance(getattr(model.layers[-1], "output", None), keras.KerasTensor)
        return model.outputs[0] if is_single and len(model.outputs) == 1 else None
    is_singleton = isinstance(model.output, list | tuple) and len(model.output) == 1
    return model.output[0] if is_singleton else model.output


def for_layer(layer: keras.Layer, inputs: list[tf.Tensor]) -> tf.Tensor | None:
    """Returns a placeholder for the output of a convolution or a batch normalization."""
    if type(layer) not in _SLOW_LAYERS or len(inputs) != 1 or not _can_skip(layer, inputs):
        return None
    if getattr(layer, "activation", None) in (keras.activations.sigmoid, keras.activations.softmax):
        return None
    shape = layer.compute_output_shape(tuple(inputs[0].shape))
    return tf.compat.v1.placeholder(layer.compute_dtype, shape)


def for_transformer_layer(layer: keras.Layer, args: tuple, kwargs: dict) -> tf.Tensor | None:
    """Returns a placeholder for the output of a dense layer, a layer normalization or a dropout.

    The call must be certain to succeed, and to return a new tensor without a mask or logits.
    """
    if len(args) != 1 or not tf.is_symbolic_tensor(args[0]) or kwargs.keys() - {"training"}:
        return None
    (given,) = args
    if not (_can_skip(layer, [given]) and given.shape.rank > 1 and given.dtype.is_floating):
        return None
    shape = _output_shape(layer, given.shape.as_list(), kwargs.get("training"))
    if shape is None or layer in layer_adapter.with_losses:
        return None
    return tf.compat.v1.placeholder(layer.compute_dtype, shape)


def _output_shape(layer: keras.Layer, shape: _Shape, training: Any) -> _Shape | None:
    if type(layer) is keras.layers.LayerNormalization:
        is_last = keras.tree.flatten(layer.axis) in ([-1], [len(shape) - 1])
        fits = layer.gamma is not None and list(layer.gamma.shape) == shape[-1:]
        return shape if is_last and fits else None
    if not layer.autocast:
        return None
    if type(layer) is keras.layers.Dropout:
        # Otherwise it may return its input itself, or zeros.
        is_active = training is True and 0 < layer.rate < 1
        return shape if is_active and layer.noise_shape is None else None
    if type(layer) not in (keras.layers.Dense, keras.layers.EinsumDense):
        return None
    if layer.activation not in _PLAIN_ACTIVATIONS or layer.lora_enabled or layer.quantization_mode:
        return None
    if type(layer) is keras.layers.Dense:
        return [*shape[:-1], layer.units] if shape[-1] == layer.kernel.shape[0] else None
    return _einsum_shape(layer, shape)


def _einsum_shape(layer: keras.layers.EinsumDense, shape: _Shape) -> _Shape | None:
    """Unlike `compute_output_shape`, it keeps the sizes that the layer's arguments leave open."""
    match = _EQUATION.fullmatch(layer.equation)
    if match is None or len(match[2]) != len(shape) - 1:
        return None
    batch, of_input, of_kernel, of_output = match.groups()
    sizes = dict(zip(of_input, shape[1:], strict=True))
    kernel = dict(zip(of_kernel, layer.kernel.shape, strict=True))
    if batch in sizes | kernel or not set(layer.bias_axes or "") <= kernel.keys():
        return None
    if any(sizes.get(label, size) != size for label, size in kernel.items()):
        return None
    return [shape[0], *map((sizes | kernel).get, of_output)]


def _can_skip(layer: keras.Layer, inputs: list[tf.Tensor]) -> bool:
    has_masks = any(layer_adapter.MASK in layer_adapter.attachments(tensor) for tensor in inputs)
    return layer.built and bool(inputs) and bool(inputs[0].shape.rank) and not has_masks
