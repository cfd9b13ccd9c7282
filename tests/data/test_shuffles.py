"""The state that workers agree on for a `shuffle`."""

import tensorflow as tf

from tf_syncdist.data.order.shuffles import SharedShuffle, Usage
from tf_syncdist.tf_internals.datasets import nodes


def test_a_fixed_order_that_the_system_has_seeded_is_not_replaced():
    source = tf.data.Dataset.range(20)
    # A shuffle has these seeds if it was created before the package seeded TensorFlow.
    fixed = nodes.copy(
        source.shuffle(20, reshuffle_each_iteration=False), [source], seed=0, seed2=0
    )
    shuffle = SharedShuffle(fixed, Usage(), [])
    shuffle.adopt(shuffle.state, seed=5)
    assert shuffle.arguments(0, 0, {}, False, 0) == {}
