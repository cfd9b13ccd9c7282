"""Emits the edits of a plan while a replica traces or executes its step."""

import contextlib
from collections.abc import Sequence
from typing import Any, Protocol

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.plan import (
    SUMMED,
    UNSCALED,
    InputEdit,
    ScaleFactor,
    Treatment,
)
from tf_syncdist.loss_weighting.weighting import as_complex, as_real

_REDUCTIONS = {
    "All": tf.reduce_all,
    "Any": tf.reduce_any,
    "Max": tf.reduce_max,
    "Min": tf.reduce_min,
    "Prod": tf.reduce_prod,
}
_DISTRIBUTIONS = {
    "normal": tf.random.stateless_normal,
    "truncated_normal": tf.random.stateless_truncated_normal,
    "uniform": tf.random.stateless_uniform,
}


class ReplicaGroup(Protocol):
    """The cross-replica operations that `InputEditor` needs; `ReplicaWeighting` implements them."""

    def correction(self, factor: ScaleFactor) -> Any:
        """Returns the multiplier that rescales a replica's value to single-process scale."""

    def all_sum(self, values: list[tf.Tensor]) -> list[tf.Tensor]:
        """Sums float64 tensors over the replicas with a differentiable all-reduce."""

    def all_rows(self, rows: tf.Tensor) -> tf.Tensor:
        """All-gathers a tensor from all replicas along the batch axis."""

    def common_seed(self) -> tf.Tensor:
        """Returns a new seed that is the same on all replicas."""

    def weight_by(self, denominator: tf.Tensor) -> tf.Tensor:
        """Makes a denominator the weight of the replica's gradients; returns what to divide by."""


class InputEditor:
    """Applies edits. A tensor that several operations need is all-reduced or redrawn only once.

    Args:
        group: The replicas.
    """

    def __init__(self, group: ReplicaGroup) -> None:
        self._group = group
        # By the `id` of a tensor: the tensor, which keeps the `id` in use, and its replacement.
        self._replacements: dict[int, tuple[tf.Tensor, tf.Tensor]] = {}

    def apply(
        self, op_type: str, inputs: Sequence[tf.Tensor], edits: Sequence[InputEdit]
    ) -> list[tf.Tensor]:
        """Returns an op's inputs, rescaled or all-reduced to match single-process training."""
        inputs = list(inputs)
        self._all_reduce([(inputs[e.operand], e) for e in edits if _is_all_reduce(e)])
        for edit in edits:
            tensor = inputs[edit.operand]
            if _is_all_reduce(edit):
                tensor = self._replacements[id(tensor)][1]
            elif edit.treatment is Treatment.REDRAW:
                tensor = self._redrawn(tensor, edit.distribution)
            elif edit.treatment is Treatment.WEIGHT:
                tensor = self._group.weight_by(tensor)
            else:
                tensor = self._without_factor(tensor, edit.factor)
            if edit.treatment is Treatment.GATHER_RESULTS:
                tensor = self._results_of_all(op_type, tensor, inputs[1], edit.axis)
            elif edit.treatment is Treatment.GLOBAL_MEAN:
                tensor = self._part_of_mean(tensor, inputs[1])
            inputs[edit.operand] = tensor
        return inputs

    def _without_factor(self, tensor: tf.Tensor, factor: ScaleFactor) -> tf.Tensor:
        if factor == UNSCALED:
            return tensor
        correction = self._group.correction(factor)
        if _has_fractions(tensor):
            return tensor * tf.cast(correction, tensor.dtype)
        scaled = tf.cast(tensor, tf.float64) * tf.cast(correction, tf.float64)
        return _cast_back(scaled, tensor)

    def _all_reduce(self, operands: list[tuple[tf.Tensor, InputEdit]]) -> None:
        """Sums the partial inputs of one operation in a single exchange."""
        missing = {id(t): (t, edit) for t, edit in operands if id(t) not in self._replacements}
        if not missing:
            return
        tensors = [tensor for tensor, _ in missing.values()]
        # A branch of a condition cannot communicate, but the graph of its inputs can.
        with contextlib.nullcontext() if tf.executing_eagerly() else tensors[0].graph.as_default():
            # float64 is exact for counts, and is never compressed.
            parts = [
                self._without_factor(_widened(t), edit.factor.times(SUMMED.power(-1)))
                for t, edit in missing.values()
            ]
            for tensor, total in zip(tensors, self._group.all_sum(parts), strict=True):
                self._replacements[id(tensor)] = tensor, _cast_back(total, tensor)

    def _redrawn(self, tensor: tf.Tensor, distribution: str) -> tf.Tensor:
        if id(tensor) not in self._replacements:
            shape = tensor.shape if tensor.shape.is_fully_defined() else tf.shape(tensor)
            draw = _DISTRIBUTIONS[distribution]
            drawn = draw(shape, seed=self._group.common_seed(), dtype=tensor.dtype)
            self._replacements[id(tensor)] = tensor, drawn
        return self._replacements[id(tensor)][1]

    def _results_of_all(
        self, op_type: str, rows: tf.Tensor, axes: tf.Tensor, batch_axis: int
    ) -> tf.Tensor:
        """Applies reduction `op_type`, such as "Max", to local examples; all-gathers results."""
        own = _REDUCTIONS[op_type](rows, axes, keepdims=True)
        if own.shape.rank is None:
            return self._group.all_rows(tf.reshape(own, [1]))
        if not batch_axis:
            return self._group.all_rows(own)
        order = list(range(own.shape.rank))
        order[0], order[batch_axis] = batch_axis, 0
        return tf.transpose(self._group.all_rows(tf.transpose(own, order)), order)

    def _part_of_mean(self, rows: tf.Tensor, axes: tf.Tensor) -> tf.Tensor:
        """Returns the sum of this replica's rows divided by the count of all replicas' rows."""
        own_count = tf.reduce_prod(tf.gather(tf.shape(rows), axes % tf.rank(rows)))
        (count,) = self._group.all_sum([tf.cast(own_count, tf.float64)])
        return tf.reduce_sum(rows, axes, keepdims=True) / tf.cast(count, rows.dtype)


def _is_all_reduce(edit: InputEdit) -> bool:
    return edit.treatment is Treatment.ALL_REDUCE


def _has_fractions(tensor: tf.Tensor) -> bool:
    return bool(tensor.dtype.is_floating or tensor.dtype.is_complex)


def _widened(tensor: tf.Tensor) -> tf.Tensor:
    return as_real(tf.cast(tensor, tf.complex128 if tensor.dtype.is_complex else tf.float64))


def _cast_back(value: tf.Tensor, like: tf.Tensor) -> tf.Tensor:
    value = as_complex(value) if like.dtype.is_complex else value
    result = tf.cast(value if _has_fractions(like) else tf.round(value), like.dtype)
    result.set_shape(like.shape)
    return result
