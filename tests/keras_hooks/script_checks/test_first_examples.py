"""Peeking at the first batch does not change what a train function reads."""

import tensorflow as tf

from tf_syncdist.keras_hooks.script_checks.first_examples import FirstBatch


def test_input_may_be_distributed_by_another_strategy_than_the_current_one():
    other = tf.distribute.MirroredStrategy(["CPU:0"])
    iterator = iter(other.experimental_distribute_dataset(tf.data.Dataset.range(4).batch(2)))
    first = FirstBatch()

    def train(batches):
        return [batch.numpy().tolist() for batch in (first.batch, *batches)]

    with tf.distribute.OneDeviceStrategy("CPU:0").scope():
        assert first.watch(train, is_looped=True)(iterator) == [[0, 1], [0, 1], [2, 3]]
