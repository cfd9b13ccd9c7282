"""Calls functions only if a condition holds, without the cost of `tf.cond` for each variable.

`tf.cond` adds about six operations for each variable that a branch uses, all of which must be
traced, optimized and executed. Here, one `Switch` operation skips a whole sequence of calls.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs


class GuardedCalls:
    """A sequence of calls that is executed in order, or not at all.

    TensorFlow does not order these calls with other uses of their variables; see `barrier`. The
    caller must end the sequence with `done`.

    Args:
        condition: A Boolean scalar.
        device: The device of the functions' variables.
    """

    def __init__(self, condition: tf.Tensor, device: str) -> None:
        self._device = device
        with tf.device(device):
            self._skipped, self._taken = tf.raw_ops.Switch(data=0.0, pred=condition)
            self._previous = tf.identity(self._taken).op

    def call(self, function: Any, arguments: Sequence[tf.Tensor] = ()) -> Any:
        """Calls a concrete function that is never inlined. Only later calls may use the result."""
        with tf.device(self._device), tf.control_dependencies([self._previous]):
            result = graph_adapter.call_with(function, arguments, function.captured_inputs)
        self._previous = subgraphs.latest(op_types.CALLS)
        subgraphs.run_independently(self._previous)
        return result

    def done(self) -> tf.Tensor:
        """Returns a tensor that is available once all calls so far are complete or skipped."""
        with tf.device(self._device):
            with tf.control_dependencies([self._previous]):
                completed = tf.identity(self._taken)
            return tf.raw_ops.Merge(inputs=[self._skipped, completed]).output


def after(token: tf.Tensor, tensor: tf.Tensor) -> tf.Tensor:
    """Returns a tensor, such as a variable's handle, that is available only after `token`."""
    with tf.control_dependencies([token]):
        delayed = tf.identity(tensor)
    # TensorFlow would take this for a write, for which every user of the variable has to wait.
    subgraphs.run_independently(delayed.op)
    return delayed


def barrier(tensors: Iterable[tf.Tensor]) -> list[tf.Operation]:
    """Emits operations that follow all earlier uses of some variables, and precede later ones."""
    handles: dict[str, list[tf.Tensor]] = {}
    for tensor in tensors:
        if tensor.dtype == tf.resource:
            handles.setdefault(tensor.device, []).append(tensor)
    return [tf.identity_n(on_device)[0].op for on_device in handles.values()]
