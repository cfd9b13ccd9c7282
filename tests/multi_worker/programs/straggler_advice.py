"""Workers sleep for so long that the machine's speed hardly affects the time of a step."""

import time

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.strategies import straggler_advice

straggler_advice._FIRST_CHECK_SECONDS = 5.0
# The test passes the advised option as the report has printed it.
options = eval(f"dict({task.ARGUMENTS.get('option', '')})", {"tf_syncdist": tf_syncdist})
strategy = tf_syncdist.SyncReplicasStrategy(**task.patience(0), **options)
index, ends = strategy.worker_index, []


def pace(values):
    if task.ARGUMENTS["cause"] == "slow":
        time.sleep(len(values) * (0.09 if index == 1 else 0.03))
    else:
        pauses = len(ends) > 3 and len(ends) % 12 == 4 * index + 1
        time.sleep(len(values) * 0.025 + 4.0 * pauses)
    return values


def paced(inputs):
    return tf.ensure_shape(tf.numpy_function(pace, [inputs], "float32", False), inputs.shape)


with strategy.scope():
    layers = [keras.Input((2,)), keras.layers.Lambda(paced, (2,)), keras.layers.Dense(1)]
    model = keras.Sequential(layers)
    model.compile("sgd", "mse")
clock = keras.callbacks.LambdaCallback(
    on_train_batch_end=lambda batch, logs: ends.append(time.monotonic())
)
x = np.ones((42 * 25, 2), "float32")
model.fit(x, x[:, :1], batch_size=42, verbose=0, callbacks=[clock])
task.write(index, {"start": ends[0], "end": ends[-1]})
