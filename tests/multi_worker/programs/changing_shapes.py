"""Trains on sequences of changing length, with a metric that needs the whole batch."""

import keras
import numpy as np
import task
import tensorflow as tf

strategy = task.sync_replicas()
batches = [np.random.default_rng(n).random((8, n, 2), "float32") for n in range(3, 8)]
spec = tf.TensorSpec([None, None, 2])
data = tf.data.Dataset.from_generator(lambda: iter(batches), output_signature=spec)
data = data.map(lambda x: (x, x)).apply(tf.data.experimental.assert_cardinality(len(batches)))


def rmse(y_true, y_pred):
    return tf.sqrt(tf.reduce_mean(tf.square(y_true - y_pred)))


with strategy.scope():
    model = keras.Sequential([keras.layers.Dense(2, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.0), "mse", metrics=[rmse])
found = model.fit(data, epochs=2, shuffle=False, verbose=0).history["rmse"]
expected = float(np.mean([np.sqrt(np.mean(batch**2)) for batch in batches]))
task.write(strategy.worker_index, {"found": found, "expected": expected})
