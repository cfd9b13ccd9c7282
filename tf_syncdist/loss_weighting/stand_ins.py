"""Placeholders for the outputs of built-in layers, whose operations the analysis does not need.

Tracing a large model takes seconds. Each function returns `None` if the layer has to be called.
"""

from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import adapter

# The layers that take most of the time in a convolutional network. They create no masks.
_SLOW_LAYERS = (
    keras.layers.BatchNormalization,
    keras.layers.Conv2D,
    keras.layers.Conv3D,
    keras.layers.DepthwiseConv2D,
    keras.layers.SeparableConv2D,
)


def for_model(model: keras.Layer, inputs: list[tf.Tensor]) -> Any:
    """Returns placeholders for a functional or sequential model's outputs, without calling it.

    They have no logits attached, so a loss may use other operations than in the real step.
    """
    outputs = getattr(model, "outputs", None) if isinstance(model, keras.Model) else None
    # A call would clear the losses that the program has added to the model.
    if not outputs or not _can_skip(model, inputs) or model in adapter.with_losses:
        return None
    if any(adapter.MASK in adapter.attachments(output) or output.sparse for output in outputs):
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


def _can_skip(layer: keras.Layer, inputs: list[tf.Tensor]) -> bool:
    has_masks = any(adapter.MASK in adapter.attachments(tensor) for tensor in inputs)
    return layer.built and bool(inputs) and bool(inputs[0].shape.rank) and not has_masks
