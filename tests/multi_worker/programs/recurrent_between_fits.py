"""Continues a stateful RNN's sequences after another model's `fit`, in which worker 1 is killed."""

import os
import signal
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(**task.PATIENCE)
X = np.random.default_rng(0).normal(size=(32, 3, 2)).astype("float32")


def kill_once(batch, logs):
    marker = Path(task.ARGUMENTS["directory"], "killed")
    if (strategy.worker_index, batch) == (1, 4) and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def own_data(context):
    part = X[context.input_pipeline_id :: 2, 0]
    return tf.data.Dataset.from_tensor_slices((part, part)).batch(2)


keras.utils.set_random_seed(0)
with strategy.scope():
    layers = [keras.Input((3, 2), batch_size=2), keras.layers.SimpleRNN(2, stateful=True)]
    recurrent = keras.Sequential(layers)
    recurrent.compile(keras.optimizers.SGD(0.5), "mse")
    dense = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
    dense.compile("sgd", "mse")

recurrent.fit(X, X[:, 0], batch_size=4, shuffle=False, verbose=0)
# With per-worker data, the job waits until the new process computes its part of this model.
killer = keras.callbacks.LambdaCallback(on_train_batch_end=kill_once)
dense.fit(strategy.distribute_datasets_from_function(own_data), verbose=0, callbacks=[killer])
recurrent.fit(X, X[:, 0], batch_size=4, shuffle=False, verbose=0)
task.write(strategy.worker_index, {"weights": [w.tolist() for w in recurrent.get_weights()]})
