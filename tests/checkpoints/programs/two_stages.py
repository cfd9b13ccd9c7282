"""Trains a head, then fine-tunes. It stops in the second stage if the file "interrupt" exists."""

import json
import sys
from pathlib import Path

import keras
import numpy as np
import project_layers
import tensorflow as tf

import tf_syncdist
from tf_syncdist.callbacks import BackupAndRestore

config = json.loads(Path("config.json").read_text())
noise = float(sys.argv[1]) if sys.argv[1:] else 0.0
strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100, print_report=False)
keras.utils.set_random_seed(config["seed"])

random = np.random.default_rng(0)
x = random.normal(size=(256, 4)).astype("float32")
y = (x[:, :1] + noise * random.normal(size=(256, 1)) > 0).astype("float32")
for row in config["corrected_labels"]:
    y[row] = 1 - y[row]


def preprocess(features, label):
    return features * config["scale"], label


def schedule(epoch):
    return config["rate"] * config["decay"] ** epoch


def weighted_loss(labels, predictions):
    return config["loss_factor"] * keras.losses.binary_crossentropy(labels, predictions)


def interrupt(epoch, logs):
    if epoch == 2 and Path("interrupt").exists():
        raise KeyboardInterrupt


with strategy.scope():
    base = keras.layers.Dense(4, config["activation"], trainable=False)
    layers = [base, project_layers.Gain(config["gain"]), keras.layers.Dropout(config["dropout"])]
    model = keras.Sequential([keras.Input((4,)), *layers, keras.layers.Dense(1, "sigmoid")])
    base.kernel.assign(np.eye(4) + config["pretrained_offset"])
    model.compile(keras.optimizers.SGD(0.1, config["momentum"]), weighted_loss)

data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(256, seed=config["shuffle_seed"])
first = model.fit(
    data.map(preprocess).batch(config["batch_size"]),
    epochs=config["epochs"],
    verbose=0,
    callbacks=[
        keras.callbacks.LearningRateScheduler(schedule),
        BackupAndRestore("backups"),
    ],
)

base.trainable = True
with strategy.scope():
    model.compile("sgd", config["second_loss"], metrics=config["metrics"])
best = keras.callbacks.ModelCheckpoint(
    "best.weights.h5", mode=config["best"], save_best_only=True, save_weights_only=True
)
second = model.fit(
    x,
    y,
    batch_size=128,
    epochs=3,
    verbose=0,
    shuffle=False,
    class_weight={0: 1.0, 1: config["class_weight"]},
    validation_data=(x[: config["validation_rows"]], y[: config["validation_rows"]]),
    callbacks=[
        best,
        keras.callbacks.LambdaCallback(on_epoch_begin=interrupt),
        BackupAndRestore("backups"),
    ],
)
model.load_weights("best.weights.h5")
if strategy.is_chief:
    weights = [weight.tolist() for weight in model.get_weights()]
    Path("result.json").write_text(json.dumps([first.history, second.history, weights]))
