"""Finds the constants of a trace that Python has computed from the batch size or replica count.

A step that needs these numbers as Python integers is traced twice, with two values. Both graphs
have the same operations, so a constant that differs between them depends on the number.
"""

import dataclasses
from collections.abc import Iterator

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.plan import UNSCALED, ScaleFactor
from tf_syncdist.loss_weighting.analysis.values import Form, Obstacle, RowLayout, TensorValue
from tf_syncdist.tf_internals import subgraphs

_EXPONENTS = (1, -1, 2, -2)


@dataclasses.dataclass
class VaryingConstants:
    """The differences between a trace and its twins. Tensors are keyed by their `id`.

    Attributes:
        values: What is known of the constants that differ.
        axes: The axes whose sizes differ.
    """

    values: dict[int, TensorValue] = dataclasses.field(default_factory=dict)
    axes: dict[int, list[int]] = dataclasses.field(default_factory=dict)

    def varying_axes(self, tensor: tf.Tensor) -> list[int]:
        """Returns the axes of a tensor whose sizes may depend on the batch size."""
        sizes = enumerate(tensor.shape) if tensor.shape.rank else ()
        return self.axes.get(id(tensor)) or [axis for axis, size in sizes if size is None]

    def compare_batch_sizes(self, graph: tf.Graph, twin: tf.Graph, ratio: float) -> None:
        """Finds batch-size-dependent constants, from a trace with `ratio` times the batch."""
        for tensor, other in _pairs(graph, twin):
            if tensor.shape.rank and tensor.shape.rank == other.shape.rank:
                sizes = enumerate(zip(tensor.shape, other.shape, strict=True))
                self.axes[id(tensor)] = [axis for axis, (a, b) in sizes if a != b]
            if _differs(tensor, other):
                self.values[id(tensor)] = _by_batch_size(tensor, other, ratio, self.axes)

    def compare_replica_counts(self, graph: tf.Graph, twin: tf.Graph, ratio: float) -> None:
        """Finds replica-count-dependent constants, from a trace with `ratio` times as many."""
        for tensor, other in _pairs(graph, twin):
            if not _differs(tensor, other):
                continue
            known = self.values.get(id(tensor), TensorValue())
            if known.form is Form.SIZES and tensor.shape.rank == 0:
                known = TensorValue(factor=ScaleFactor(rows=1))
            exponent = _exponent(tf.get_static_value(tensor), tf.get_static_value(other), ratio)
            if exponent is None or known.form is Form.SIZES:
                self.values[id(tensor)] = known.doubted(Obstacle.UNKNOWN_OPERATION, tensor.op)
            else:
                factor = known.factor.times(ScaleFactor(replicas=exponent))
                self.values[id(tensor)] = known.but(factor=factor)


def _pairs(graph: tf.Graph, twin: tf.Graph) -> Iterator[tuple[tf.Tensor, tf.Tensor]]:
    ops, others = list(subgraphs.operations_in(graph)), list(subgraphs.operations_in(twin))
    if [(op.type, len(op.outputs)) for op in ops] != [(o.type, len(o.outputs)) for o in others]:
        raise ValueError("its operations depend on the batch size or on the number of replicas")
    for op, other in zip(ops, others, strict=True):
        yield from zip(op.outputs, other.outputs, strict=True)


def _differs(tensor: tf.Tensor, other: tf.Tensor) -> bool:
    if tensor.op.type != "Const" or not (tensor.dtype.is_floating or tensor.dtype.is_integer):
        return False
    first, second = tf.get_static_value(tensor), tf.get_static_value(other)
    return np.shape(first) != np.shape(second) or first.tobytes() != second.tobytes()


def _by_batch_size(
    tensor: tf.Tensor, other: tf.Tensor, ratio: float, axes: dict[int, list[int]]
) -> TensorValue:
    first, second = np.asarray(tf.get_static_value(tensor)), np.asarray(tf.get_static_value(other))
    unknown = TensorValue().doubted(Obstacle.UNKNOWN_OPERATION, tensor.op)
    if first.shape != second.shape:
        varying = axes.get(id(tensor), [])
        rows = TensorValue(Form.ROWS, axis=varying[0] if varying else 0)
        if first.ndim == 1 and np.array_equal(second, np.arange(len(second))):
            return rows.but(positions_in=RowLayout())
        if len(varying) != 1 or np.ptp(first) or np.ptp(second):
            return rows.inheriting(unknown.history)
        first, second = first.flat[0], second.flat[0]
        exponent = 0 if first == second else _exponent(first, second, ratio)
        factor = UNSCALED if exponent is None else ScaleFactor(rows=exponent)
        uniform = rows.but(factor=factor, is_uniform=True, is_zero=not first)
        return uniform.inheriting(unknown.history) if exponent is None else uniform
    is_count = np.asarray(first != second)
    exponent = _exponent(first[is_count], second[is_count], ratio)
    if exponent == 1 and (tensor.dtype.is_integer or not is_count.all()):
        return TensorValue(Form.SIZES, is_count=is_count)
    if exponent is not None and is_count.all():
        return TensorValue(factor=ScaleFactor(rows=exponent))
    return unknown


def _exponent(first: np.ndarray, second: np.ndarray, ratio: float) -> int | None:
    """Returns the k for which `second` is `first * ratio ** k`, up to rounding."""
    if np.shape(first) != np.shape(second):
        return None
    tolerance = 1e-6 if np.asarray(first).dtype.itemsize > 2 else 1e-2
    first, second = np.asarray(first, np.float64), np.asarray(second, np.float64)
    fits = (k for k in _EXPONENTS if np.allclose(first * ratio**k, second, tolerance, atol=0))
    return next(fits, None)
