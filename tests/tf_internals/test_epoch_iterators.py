"""A worker's own model, under `OneDeviceStrategy`, avoids the iterator that can crash."""

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.keras_hooks import patches


def test_one_device_strategy_reads_through_the_iterator_of_tf_data():
    patches.install()
    with tf.distribute.OneDeviceStrategy("/cpu:0").scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    model.make_train_function()
    iterators, step = [], model.train_function
    model.train_function = lambda iterator: iterators.append(iterator) or step(iterator)
    model.fit(np.ones((5, 2)), np.ones((5, 1)), batch_size=2, verbose=0)
    assert [isinstance(iterator, tf.data.Iterator) for iterator in iterators] == [True] * 3
