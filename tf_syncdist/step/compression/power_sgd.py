"""PowerSGD: approximates the sum of the workers' gradients with two small all-reduces.

For a worker's gradient matrix M, which includes the error of its previous update:

    left = orthonormalize(all_reduce(M @ basis))
    right = all_reduce(transpose(M) @ left)
    result = left @ transpose(right)

`right` is the next update's basis, so the updates form a power iteration. The result depends only
on the two sums. A worker's error and basis therefore never have to agree with those of the other
workers, and a worker that replays a step needs neither.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.step.compression.settings import FACTOR_DTYPE, matrix_shape
from tf_syncdist.tf_internals.variables import (
    COMPRESSION_STATE,
    VariableRegistry,
    untraced,
)

# Added to a normalized basis. Otherwise a column of the gradient that was zero in one step, such as
# that of an unused expert, might never enter the basis again.
_NOISE = 1e-4
_FLOAT32_DIGITS, _FLOAT32_EXPONENT_MASK = 24, 0x7F800000
# GPUs may round the operands of a product to TensorFloat-32.
_MAX_FACTOR_BITS = 10
# The product of two such units is not yet subnormal, which some devices would flush to zero.
_MIN_UNIT = 2.0**-62
# Above this rank, Eigen's QR works in blocks whose size depends on the CPU's cache.
_MAX_UNBLOCKED_RANK = 48


def orthonormalize(sketch: tf.Tensor) -> tf.Tensor:
    """Returns an orthonormal float32 basis of a matrix's columns."""
    # In float64, the differences between CPUs vanish when the factor is rounded.
    dtype = tf.float64 if sketch.shape[1] > _MAX_UNBLOCKED_RANK else tf.float32
    # The sketch arrives in host memory, where the GPU kernel of QR would compute anyway.
    with tf.device("/CPU:0"):
        return tf.cast(tf.linalg.qr(tf.cast(sketch, dtype)).q, tf.float32)


def for_exact_product(factor: tf.Tensor) -> tf.Tensor:
    """Rounds a factor so that its product with another such factor has no rounding error.

    Matrix kernels order their additions by the CPU's type and core count, which would let workers
    on unequal hosts diverge. Here each row becomes small integers times one power of two, so every
    partial sum fits into a float32, and the order is irrelevant.
    """
    carry_bits = (factor.shape[1] - 1).bit_length()
    bits = min(_MAX_FACTOR_BITS, (_FLOAT32_DIGITS - carry_bits) // 2)
    largest = tf.bitcast(tf.reduce_max(tf.abs(factor), axis=1, keepdims=True), tf.uint32)
    power_of_two = tf.bitcast(tf.bitwise.bitwise_and(largest, _FLOAT32_EXPONENT_MASK), tf.float32)
    unit = tf.maximum(power_of_two * 2.0 ** (1 - bits), _MIN_UNIT)
    return tf.math.rint(factor / unit) * unit


class MatrixState:
    """One worker's error buffer and basis for one variable. Zeros are valid values for both."""

    def __init__(self, shape: tuple[int, int], rank: int, device: str) -> None:
        with tf.device(device):
            self.error, self.basis = (
                tf.Variable(tf.zeros(size), trainable=False, name=COMPRESSION_STATE)
                for size in (shape, (shape[1], rank))
            )

    def with_error(self, gradient: tf.Tensor) -> tf.Tensor:
        return tf.reshape(gradient, self.error.shape) + self.error

    def sketch(self, matrix: tf.Tensor) -> tf.Tensor:
        """Returns this worker's term of the first all-reduce."""
        # The seed is fixed, so that the terms of workers with a zero basis add up.
        noise = tf.random.stateless_uniform(self.basis.shape, (0, 0), -_NOISE, _NOISE)
        return tf.cast(tf.matmul(matrix, self.basis + noise), FACTOR_DTYPE)

    def keep_basis(self, right: tf.Tensor) -> None:
        normalized = right / tf.reduce_max(tf.abs(right), axis=0)
        finite = tf.where(tf.math.is_finite(normalized), normalized, 0.0)
        self.basis.assign(finite, read_value=False)

    def keep_error(
        self, matrix: tf.Tensor, left: tf.Tensor, own_right: tf.Tensor, was_used: tf.Tensor
    ) -> None:
        """Stores what was left out of `matrix`, unless the gradient was dropped or not finite."""
        remainder = matrix - tf.matmul(left, own_right, transpose_b=True)
        counts = tf.logical_and(was_used, tf.math.is_finite(tf.reduce_sum(own_right)))
        self.error.assign(tf.where(counts, remainder, self.error), read_value=False)


class PowerSgd:
    """Holds one worker's compression state. Like momentum, that state belongs to an optimizer.

    Args:
        rank: The number of columns of the factors.
        registry: Receives the state's variables, so that a restore can reset them.
    """

    def __init__(self, rank: int, registry: VariableRegistry) -> None:
        self._rank, self._registry = rank, registry
        self._states: weakref.WeakKeyDictionary[Any, dict[int, MatrixState]]
        self._states = weakref.WeakKeyDictionary()

    def can_compress(self, value: Any) -> bool:
        """Returns whether a value is a dense float32 tensor that has much smaller factors."""
        if not isinstance(value, tf.Tensor) or value.dtype != tf.float32:
            return False
        return value.shape.is_fully_defined() and bool(matrix_shape(list(value.shape), self._rank))

    def has_weight_gradients(self, values: Sequence[Any]) -> bool:
        """Returns whether any value has the shape of a weight that could be compressed."""
        shapes = {tuple(value.shape) for value in values if self.can_compress(value)}
        weights = self._registry.alive() if shapes else ()
        return any(weight.trainable and tuple(weight.shape) in shapes for weight in weights)

    def state_of(self, optimizer: Any, variable: tf.Variable, device: str) -> MatrixState:
        states = self._states.setdefault(optimizer, {})
        if id(variable) not in states:
            shape = matrix_shape(list(variable.shape), self._rank)
            assert shape is not None
            state = states[id(variable)] = untraced(lambda: MatrixState(shape, self._rank, device))
            self._registry.add(state.error)
            self._registry.add(state.basis)
        return states[id(variable)]

    def errors_of(self, variable: tf.Variable) -> list[tf.Variable]:
        """Returns a variable's error buffers: one for each optimizer that has compressed it."""
        key = id(variable)
        return [states[key].error for states in list(self._states.values()) if key in states]


def approximate_sums(
    gradients: Sequence[Any],
    states: Mapping[int, MatrixState],
    all_reduce: Callable[[list[Any]], list[Any]],
    was_used: Callable[[], tf.Tensor] | None,
) -> list[Any]:
    """Returns the sums of the workers' gradients; those with a state are approximated.

    Args:
        gradients: This worker's gradients.
        states: By their index, the states of the gradients to compress.
        all_reduce: Sums values over the workers.
        was_used: Returns whether the last sum includes any of this worker's values. A partly late
            worker must not keep its old error, or a part of it would be applied again. `None` in a
            replay, which leaves the error buffers unchanged.
    """
    matrices = {index: state.with_error(gradients[index]) for index, state in states.items()}
    sketches = all_reduce([state.sketch(matrices[index]) for index, state in states.items()])
    lefts, sent = {}, list(gradients)
    for index, sketch in zip(states, sketches, strict=True):
        lefts[index] = for_exact_product(orthonormalize(sketch))
        # Without oneDNN, a product that transposes the large matrix is several times slower.
        own_right = tf.transpose(tf.matmul(lefts[index], matrices[index], transpose_a=True))
        sent[index] = tf.cast(own_right, FACTOR_DTYPE)
    # The uncompressed gradients share this all-reduce, although not its slices: dtypes differ.
    sums = all_reduce(sent)
    used = None if was_used is None else was_used()
    for index, state in states.items():
        right, own_right = tf.cast(sums[index], tf.float32), tf.cast(sent[index], tf.float32)
        state.keep_basis(right)
        if used is not None:
            state.keep_error(matrices[index], lefts[index], own_right, used)
        product = tf.matmul(lefts[index], for_exact_product(right), transpose_b=True)
        sums[index] = tf.reshape(product, gradients[index].shape)
    return sums
