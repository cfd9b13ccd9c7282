"""The arithmetic and the options of low-rank compression, in one process."""

import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.step.compression import power_sgd
from tf_syncdist.step.compression.power_sgd import for_exact_product, orthonormalize
from tf_syncdist.step.compression.settings import matrix_shape

SHAPE = (24, 20)


@pytest.fixture
def state():
    return power_sgd.MatrixState(SHAPE, 2, "/CPU:0")


def compressed(state, gradient, was_used=lambda: True):
    gradient = tf.constant(gradient, tf.float32)
    return power_sgd.approximate_sums([gradient], {0: state}, list, was_used)[0].numpy()


def gradients(count):
    return np.random.default_rng(0).normal(size=(count, *SHAPE))


def test_every_gradient_is_applied_or_still_in_the_error_buffer(state):
    applied = [compressed(state, gradient) for gradient in gradients(10)]
    assert [np.linalg.matrix_rank(result) for result in applied] == [2] * 10
    np.testing.assert_allclose(sum(applied) + state.error, gradients(10).sum(0), atol=0.03)


def test_the_error_drains_also_from_columns_that_were_zero_before(state):
    first, second = gradients(2)
    first[12:], first[:, 10:], second[:12], second[:, :10] = 0, 0, 0, 0
    for gradient in [0 * first, first, second, *[0 * first] * 40]:
        compressed(state, gradient)
    assert np.abs(state.error).max() < 1e-3


@pytest.mark.parametrize(
    ("factor", "was_used"),
    [(1, lambda: False), (1, None), (np.nan, lambda: True), (np.inf, lambda: True)],
    ids=["late", "replayed", "nan", "inf"],
)
def test_a_dropped_gradient_leaves_the_error_buffer_unchanged(state, factor, was_used):
    first, second, third = gradients(3)
    compressed(state, first)
    before = state.error.numpy()
    result = compressed(state, factor * second, was_used)
    assert np.isfinite(result).all() == np.isfinite(factor)
    np.testing.assert_array_equal(state.error, before)
    assert np.isfinite(compressed(state, third)).all()


@pytest.mark.parametrize("rank", [1, 4, 16, 17, 256])
def test_the_product_of_rounded_factors_is_exact(rank):
    random = np.random.default_rng(rank)
    scales = 2.0 ** random.integers(-40, 40, (2, 50, 1))
    factors = (random.uniform(1.8, 2, (2, 50, rank)) * scales).astype("float32")
    left, right = (power_sgd.for_exact_product(tf.constant(f)).numpy() for f in factors)
    np.testing.assert_allclose(left, factors[0], rtol=2**-8)
    exact = left.astype("float64") @ right.T.astype("float64")
    np.testing.assert_array_equal(tf.matmul(left, right, transpose_b=True), exact)


@pytest.mark.parametrize(
    ("shape", "matrix"),
    [((3, 3, 64, 128), (576, 128)), ((256, 4, 64), (256, 256)), ((4, 64, 256), (256, 256))]
    + [(small, None) for small in [(), (4096,), (512, 8), (0, 0)]],
)
def test_only_tensors_that_shrink_are_factorized(shape, matrix):
    assert matrix_shape(shape, 4) == matrix


@pytest.mark.parametrize("rank", [0, 257, 2.0, True, "4"])
def test_an_invalid_rank_is_rejected(rank):
    with pytest.raises(ValueError, match="Received: rank="):
        tf_syncdist.LowRankCompression(rank)


@pytest.mark.parametrize("option", [{"elastic": True}, {"partial": True}, {"propagation": "auto"}])
def test_unsupported_options_are_rejected_even_without_a_cluster(option):
    with pytest.raises(ValueError, match=f"compression='low_rank', {next(iter(option))}="):
        tf_syncdist.SyncReplicasStrategy(compression="low_rank", **option)


def test_the_basis_of_a_high_rank_does_not_depend_on_the_qr_kernel():
    sketch = np.random.default_rng(0).normal(size=(1024, 128)).astype("float32")
    of_numpy = tf.constant(np.linalg.qr(sketch.astype("float64"))[0], tf.float32)
    found = orthonormalize(tf.constant(sketch))
    np.testing.assert_array_equal(for_exact_product(found), for_exact_product(of_numpy))
