"""Trains on data that differs between workers, first as a user may want it and then by mistake."""

import sys

import keras
import numpy as np
import pytest
import task
import tensorflow as tf

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(**task.patience())
OWN = np.random.default_rng(strategy.worker_index)
COMMON = np.random.default_rng(7)


def train(*args: object, layers: tuple = (), **options: object) -> keras.Model:
    """Fits a small model."""
    with strategy.scope():
        model = keras.Sequential([*layers, keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    model.fit(*args, verbose=0, **options)
    return model


def say(text: str) -> None:
    """Marks a place in the log."""
    print(f"tf_syncdist: now {text}", file=sys.stderr, flush=True)


def normalize(x: np.ndarray) -> np.ndarray:
    """Returns what a model computes whose Normalization has seen these data."""
    layer = keras.layers.Normalization()
    layer.adapt(x)
    model = train(np.ones((8, 2)), np.ones((8, 1)), layers=(layer,), batch_size=8)
    return model.layers[0](np.ones((1, 2))).numpy()


y = np.arange(32.0)[:, None]
own = OWN.normal(size=(32, 4)).astype("f4")
common = COMMON.normal(size=(32, 4)).astype("f4")
words = COMMON.permutation([f"word {i}" for i in range(50)])

mine = tf.data.Dataset.from_tensor_slices((own, y + strategy.worker_index)).batch(16)
off = tf.data.Options()
off.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
train(mine.with_options(off))
# Augmented at random.
train(((common + own, y + 1) for _ in range(8)), steps_per_epoch=2, shuffle=False)
train(common, y, batch_size=16).train_on_batch(own, y)
normalized = normalize(OWN.normal(size=(99, 2)) + strategy.worker_index)

say("the same words have other numbers")
ids = words[: 30 + strategy.worker_index]
numbers = keras.layers.StringLookup(vocabulary=ids[::-1].tolist())(words[:32]).numpy()
train(numbers[:, None].astype("i4"), y, batch_size=16)
train(own, own, batch_size=16)
train(common + own, y, batch_size=16)
say("the end of that")
permuted = np.roll(common, strategy.worker_index, axis=1)
for data in ((permuted, y), (tf.data.Dataset.from_tensor_slices((common, permuted)).batch(16),)):
    with pytest.raises(tf_syncdist.errors.ModelMismatchError, match="columns .* another order"):
        train(*data)
with pytest.raises(ValueError, match="different class or token ids"):
    train(common, (np.arange(32) + strategy.worker_index) % 4, batch_size=16, epochs=20)
task.write(strategy.worker_index, {"normalized": normalized.tolist()})

lookup = keras.layers.StringLookup(name="learned", output_mode="multi_hot")
lookup.adapt(words[: 30 + strategy.worker_index])
train(tf.data.Dataset.from_tensor_slices((words[:32, None], y)).batch(16), layers=(lookup,))
