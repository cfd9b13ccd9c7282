"""Checks what a script finds in the reference run; `script/main.py` runs it."""

import os
import sys

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.verification.plans import ScriptStopped
from tf_syncdist.verification.script import randomness

strategy = tf_syncdist.SyncReplicasStrategy(0, cutoff=tf_syncdist.cutoff.FullSync(), elastic=True)
traces = []


class Counting(keras.Sequential):
    def train_step(self, data):
        traces.append(keras.random.categorical(data[0], 1))
        return super().train_step(data)


with strategy.scope():
    model = Counting([keras.layers.Dense(3)])
    model.compile("sgd", "mse")
x = np.ones((8, 2), "float32")
model.fit(x, np.ones((8, 3)), batch_size=4, verbose=0)
# TensorFlow traces a function that creates variables twice.
assert len(traces) == 2, "Building the model must not cost another trace."
assert np.std(model.get_weights()[0][:, 0]) > 0, "Initializers need real random numbers."
assert "TF_CONFIG" in os.environ and not tf.distribute.has_strategy()
assert not [name for name in sys.modules if name.startswith("tf_syncdist.keras_hooks")]

for reason, action in {
    "more than 1 times": lambda: model.fit(x, x),
    "`train_on_batch`": lambda: model.train_on_batch(x, x),
    "custom loop": lambda: tf_syncdist.ResumableLoop(strategy, "backups", []),
    "backup_workers=1": lambda: tf_syncdist.SyncReplicasStrategy(1),
    "compression='float16'": lambda: tf_syncdist.SyncReplicasStrategy(compression="float16"),
    "ModelAveragingStrategy": tf_syncdist.ModelAveragingStrategy,
    "MultiWorkerMirroredStrategy": tf.distribute.MultiWorkerMirroredStrategy,
    "AsyncStrategy": tf_syncdist.AsyncStrategy,
    "`tf_syncdist.run`": lambda: tf_syncdist.run(print, num_workers=2),
}.items():
    with pytest.raises(ScriptStopped) as stopped:
        action()
    assert reason in stopped.value.reason

for draw in (
    lambda rows: tf.nn.dropout(tf.ones((rows, 8)), 0.5),
    lambda rows: keras.random.dropout(tf.ones((rows, 8)), 0.5),
    lambda rows: keras.random.truncated_normal((rows, 8)),
    lambda rows: keras.random.randint((rows, 8), 3, 9),
    lambda rows: keras.random.gamma((rows, 8), 2.0),
    lambda rows: tf.random.get_global_generator().normal((rows, 8)),
):
    with randomness.controlled(randomness.RandomDraws()):
        whole, part = draw(4), draw(2)
        assert len(np.unique(whole)) > 1
        np.testing.assert_array_equal(whole[2:], part)
with randomness.controlled(randomness.RandomDraws()):
    assert keras.random.shuffle(tf.range(3)).numpy().tolist() == [2, 1, 0]

raise KeyError("the end")
