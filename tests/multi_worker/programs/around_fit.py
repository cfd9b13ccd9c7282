"""Code that ordinary scripts have before and after `fit`."""

import keras
import numpy as np
import task
import tensorflow as tf

strategy = task.sync_replicas()
x = np.random.default_rng(0).normal(size=(32, 4)).astype("float32")
options = tf.data.Options()
options.deterministic = False
data = tf.data.Dataset.from_tensor_slices((x, x)).batch(8).with_options(options)


def train(reduces_rate):
    with strategy.scope():
        keras.backend.clear_session()
        layer = keras.layers.Dense(4, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((4,)), layer])
        model.compile(keras.optimizers.SGD(0.5), "mse")
    plateau = keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=100)
    model.fit(data, epochs=4, verbose=0, callbacks=[plateau] if reduces_rate else [])
    return model


results = {"on_chief": task.hashes(train(strategy.is_chief))}
model = train(True)
results["on_all"] = task.hashes(model)
results["rate"] = float(model.optimizer.learning_rate)
results["is_distributed"] = model.distribute_strategy is strategy
try:
    keras.optimizers.SGD().apply([tf.ones_like(w) for w in model.weights], model.weights)
except ValueError as error:
    results["manual_step"] = str(error)
task.write(strategy.worker_index, results)
