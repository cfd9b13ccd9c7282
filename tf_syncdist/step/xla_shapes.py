"""Finds the input shapes for which XLA compiles a traced step, and reads them at run time."""

from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs, variable_adapter


class XlaShapes:
    """Emits the shapes of a step's inputs, if XLA gets a tensor whose shape the trace leaves open.

    A shape that the step derives from the values of its inputs is not noticed.

    Args:
        traced: The concrete function that computes the step. It has captured its inputs.
        inputs: The step's arguments, which tell to which device an input belongs.
        num_devices: The number of this worker's devices.

    Attributes:
        uses_xla: Whether XLA compiles a part of the step.
        tensors: The shapes. Without XLA, or with static shapes, there are none.
    """

    def __init__(self, traced: Any, inputs: Any, num_devices: int) -> None:
        calls = list(filter(_is_xla_call, subgraphs.operations_in(traced.graph)))
        varies = any(_has_open_shape(tensor) for call in calls for tensor in call.inputs)
        sources = list(filter(_has_open_shape, traced.captured_inputs)) if varies else []
        self.uses_xla = bool(calls)
        self.tensors = [_shape_of(tensor) for tensor in sources]
        self._positions = _positions_by_device(sources, inputs, num_devices) if sources else []

    def signatures(self, shapes: Sequence[np.ndarray]) -> list[Hashable]:
        """Returns a signature for each device, given the values of `tensors`."""
        if not shapes:
            return [()]
        return [
            (device, *[shapes[position].tobytes() for position in positions])
            for device, positions in enumerate(self._positions)
        ]


def _is_xla_call(operation: tf.Operation) -> bool:
    return operation.type in op_types.CALLS and graph_adapter.must_compile(operation)


def _has_open_shape(tensor: tf.Tensor) -> bool:
    return tensor.dtype not in (tf.resource, tf.variant) and not tensor.shape.is_fully_defined()


def _shape_of(tensor: tf.Tensor) -> tf.Tensor:
    # On any other device, TensorFlow would copy the whole tensor there.
    with tf.device(tensor.device or None):
        return tf.shape(tensor)


def _positions_by_device(
    sources: Sequence[tf.Tensor], inputs: Any, num_devices: int
) -> list[list[int]]:
    """Returns the positions of each device's sources. One that is no argument belongs to all."""
    own = [
        set(
            map(
                id,
                tf.nest.flatten(variable_adapter.select_replica(n, inputs), expand_composites=True),
            )
        )
        for n in range(num_devices)
    ]
    arguments = set().union(*own)
    return [
        [n for n, source in enumerate(sources) if id(source) in ids or id(source) not in arguments]
        for ids in own
    ]
