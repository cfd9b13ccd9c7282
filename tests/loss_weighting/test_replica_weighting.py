"""The gradient of one replica's part of a batch."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting


@pytest.mark.parametrize("is_narrow", [True, False])
def test_float16_overflows_no_sooner_in_a_part_than_in_the_whole_batch(is_narrow):
    weight, scale = tf.Variable(1.0), ReplicaWeighting(4, 4)
    scale.is_narrow = is_narrow
    with tf.GradientTape() as tape:
        # One of four examples, whose gradient is 2 ** 15 in the mean of all.
        loss = 2.0**17 * tf.cast(tf.cast(weight, tf.float16), tf.float32)
    (found,) = scale.gradient(tf.GradientTape.gradient, tape, loss, [weight])
    assert found == (2.0**17 if is_narrow else np.inf)
