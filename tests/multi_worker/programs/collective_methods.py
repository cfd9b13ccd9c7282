"""Sends values between workers before, in and after `fit`, and makes calls that do not match."""

import pathlib

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.tf_internals import variables

variables._ASSIGNED_BYTES = 1000

kind = getattr(tf_syncdist, task.ARGUMENTS.get("strategy", "SyncReplicasStrategy"))
strategy = kind(connect_timeout_seconds=100.0, timeout_seconds=150.0, detection_seconds=60.0)
worker, results = strategy.worker_index, {}


def error_of(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""


def in_block(function):
    with strategy.chief_first():
        function()


with strategy.chief_first():
    results["found file"] = pathlib.Path("data").exists()
    pathlib.Path("data").touch()

value = strategy.broadcast({"ids": tf.range(1000), "name": ("a", b"b")} if not worker else object())
value["ids"] += 1
results["broadcast"] = repr((value["ids"].dtype.name, int(value["ids"].sum()), value["name"]))
results["gathered"] = [len(one) for one in strategy.all_gather(np.ones(500 * worker))]
results["errors"] = {
    "methods": error_of(strategy.barrier if worker else strategy.broadcast),
    "type": error_of(strategy.broadcast, {1}),
    "block": error_of(in_block, lambda: 1 / 0),
    "nested": error_of(in_block, strategy.barrier),
    "traced": error_of(tf.function(lambda: strategy.barrier(), autograph=False)),
    "timeout": error_of(strategy.barrier, timeout_seconds=0),
}

with strategy.scope():
    strategy.barrier()
    model = keras.Sequential([keras.Input((101,)), keras.layers.Dense(9)])
    model.compile(keras.optimizers.SGD(0.0), "mse")
data, results["epochs"] = (np.ones((8, 101)), np.ones((8, 9))), []
callback = keras.callbacks.LambdaCallback(
    on_epoch_end=lambda epoch, _: results["epochs"].append(strategy.all_gather(epoch + worker))
)
model.fit(*data, batch_size=2, epochs=2, verbose=0, callbacks=[callback])
results["after fit"] = strategy.broadcast(worker + 7)

if kind is tf_syncdist.SyncReplicasStrategy:
    loaded = np.arange(909.0).reshape(101, 9)
    if strategy.is_chief:
        model.layers[0].kernel.assign(loaded)
        results["alone"] = error_of(strategy.barrier)
    model.fit(*data, batch_size=2, verbose=0)
    results["has loaded weights"] = np.array_equal(model.layers[0].kernel, loaded)
    results["missed"] = strategy.local_report().missed

    on_chief = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: worker or strategy.barrier())
    results["alone in fit"] = error_of(model.fit, *data, verbose=0, callbacks=[on_chief])
    strategy.barrier()

    if strategy.is_chief:
        model.layers[0].bias.assign(np.full(9, 5.0))
    model.train_on_batch(*data)
    results["bias"] = float(model.layers[0].bias[0])
task.write(worker, results)
