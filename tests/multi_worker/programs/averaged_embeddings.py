"""Averages an embedding table, and the same table as a dense layer on one-hot inputs."""

import keras
import numpy as np
import task

import tf_syncdist

WORDS, WIDTH = 200, 4
random = np.random.default_rng(0)
ids, targets = random.integers(0, WORDS, 48), random.normal(size=(48, WIDTH))
initial = random.normal(size=(WORDS, WIDTH))

strategy = tf_syncdist.ModelAveragingStrategy(min_workers=2, connect_timeout_seconds=100.0)
tables = {}
for name, x in (("embedding", ids), ("dense", np.eye(WORDS)[ids])):
    with strategy.scope():
        layer = keras.layers.Dense(WIDTH, use_bias=False)
        layer = keras.layers.Embedding(WORDS, WIDTH) if name == "embedding" else layer
        model = keras.Sequential([keras.Input(x.shape[1:], dtype=x.dtype.name), layer])
        model.compile(keras.optimizers.SGD(0.5), "mse")
    model.set_weights([initial])
    model.fit(x, targets, batch_size=8, epochs=2, shuffle=False, verbose=0)
    tables[name] = (model.get_weights()[0] - initial).tolist()
task.write(strategy.worker_index, tables)
