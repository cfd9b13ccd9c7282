"""Keeps the branches that a step does not take from causing transfers between host and GPU.

TensorFlow sends an empty *dead* tensor over each edge of such a branch that connects two devices,
and each of these transfers waits for the GPU's compute stream.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import adapter

_HOST = "/CPU:0"


class HostTransfers:
    """Places the operations around an all-reduce. Without a GPU, it changes nothing.

    Args:
        device: The worker's first device, which sends and receives the gradients.
    """

    def __init__(self, device: str) -> None:
        self._device = device
        is_gpu = tf.DeviceSpec.from_string(device).device_type == "GPU"
        self._is_needed = is_gpu and not tf.executing_eagerly()

    def on_host(self) -> contextlib.AbstractContextManager:
        """Returns a context whose operations run on the host."""
        return tf.device(_HOST) if self._is_needed else contextlib.nullcontext()

    def to_host(self, values: Sequence[Any]) -> list[Any]:
        """Copies dense tensors to the host, so that the branches of a condition share the copy."""
        if not self._is_needed:
            return list(values)
        with tf.device(_HOST):
            # Grappler would remove `tf.identity`, together with its placement.
            return [tf.ensure_shape(v, v.shape) if isinstance(v, tf.Tensor) else v for v in values]

    def from_host(self, emit: Callable[[], list[tf.Tensor]]) -> list[tf.Tensor]:
        """Wraps host operations in one GPU operation, which transfers nothing unless it runs."""
        if not self._is_needed:
            return emit()
        function = adapter.never_inlined(emit).get_concrete_function()
        with tf.device(self._device):
            return function()
