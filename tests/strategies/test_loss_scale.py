"""The gradient of a part of a batch, by what is known of its loss."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.training.losses.loss_scale import LossScale
from tf_syncdist.training.losses.loss_terms import Found, Term


def gradient(scale: LossScale, tape: tf.GradientTape, loss: tf.Tensor, of: list) -> list:
    return scale.gradient(tf.GradientTape.gradient, tape, loss, of)


@pytest.mark.parametrize("is_narrow", [True, False])
def test_float16_overflows_no_sooner_in_a_part_than_in_the_whole_batch(is_narrow: bool) -> None:
    weight, scale = tf.Variable(1.0), LossScale(4, 4)
    scale.is_narrow = is_narrow
    with tf.GradientTape() as tape:
        # One of four examples, whose gradient is 2 ** 15 in the mean of all.
        loss = 2.0**17 * tf.cast(tf.cast(weight, tf.float16), tf.float32)
    (found,) = gradient(scale, tape, loss, [weight])
    assert found == (2.0**17 if is_narrow else np.inf)


def test_what_a_sum_and_a_regularizer_are_multiplied_by_is_learnt() -> None:
    weight, doubt = tf.Variable(3.0), tf.Variable(0.0)
    inner = (("AddV2", 0), ("Mul", 1))
    terms = [Term((*inner, ("AddV2", n)), degree, True) for n, degree in enumerate((1, 0))]
    found = Found([[*terms, Term((("AddV2", 1),), 0, True)]], [], False, True, False)

    @tf.function(autograph=False)
    def step() -> list:
        with tf.GradientTape() as tape:
            w = tf.identity(doubt)
            loss = tf.exp(-w) * (5 * weight + weight**2) + w
        return gradient(LossScale(2, 2, found), tape, loss, [weight, doubt])

    # Two such parts have the loss exp(-w) * (10 * weight + weight ** 2) + w.
    assert [float(g) for g in step()] == [16.0, -38.0]
