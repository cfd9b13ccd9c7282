"""All workers save to one path in every format, and load the result on the next line."""

import os
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf
from keras.saving import load_model, save_model

strategy = task.sync_replicas()
x = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")


def build():
    layers = [keras.layers.Dense(64), keras.layers.Dropout(0.1), keras.layers.Dense(4)]
    return keras.Sequential([keras.Input((4,)), *layers])


def from_file(model, path):
    return load_model(path, compile=False)(x)


def from_weights(model, path):
    copy = keras.models.clone_model(model)
    copy.load_weights(path)
    return copy(x)


def from_export(model, path):
    loaded = tf.saved_model.load(path)
    return loaded.serve(x)


def to_checkpoint(model, path):
    assert tf.train.Checkpoint(model=model).save(path) == f"{path}-1"


def from_checkpoint(model, path):
    copy = keras.models.clone_model(model)
    tf.train.Checkpoint(model=copy).restore(f"{path}-1").expect_partial()
    return copy(x)


FORMATS = {
    "model.keras": (save_model, from_file),
    "new/model.hdf5": (save_model, from_file),
    "unzipped": (lambda model, path: model.save(path, zipped=False), from_file),
    "model.weights.h5": (keras.saving.save_weights, from_weights),
    "shards.weights.json": (lambda m, path: m.save_weights(path, max_shard_size=1), from_weights),
    "exports/1/": (lambda model, path: model.export(path, verbose=False), from_export),
    "checkpoints/model": (to_checkpoint, from_checkpoint),
}

with strategy.scope():
    trained = build()
    trained.compile("sgd", "mse")
trained.fit(x, x, verbose=0)
keras.utils.set_random_seed(1)
models = [trained, keras.Model(trained.inputs[0], trained.layers[0].output), build()]
if strategy.is_chief:
    build().export("exports/1/", verbose=False)
errors = {}
for number, model in enumerate(models):
    for path, (save, predict) in FORMATS.items():
        strategy.barrier()
        save(model, path)
        errors[f"{path} of model {number}"] = float(np.abs(predict(model, path) - model(x)).max())
with strategy.chief_first():
    trained.export("in_turn", verbose=False)
    inode = os.stat("in_turn/saved_model.pb").st_ino
strategy.barrier()
leftovers = [str(path) for path in Path().rglob(".tf_syncdist-*")]
task.write(strategy.worker_index, {"errors": errors, "inode": inode, "leftovers": leftovers})
