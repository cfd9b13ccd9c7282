"""Runs a statement on one worker at some place of the script, whose chief then saves the model."""

import json
import sys

import keras
import numpy as np

import tf_syncdist

ARGUMENTS = json.loads(sys.argv[1])
strategy = tf_syncdist.SyncReplicasStrategy(**ARGUMENTS.get("options", {}))
x = np.ones((40, 2), "float32")


def reach(place):
    if [strategy.worker_index, place] == ARGUMENTS["at"]:
        exec(ARGUMENTS["statement"], {"sys": sys, "model": model})


def train_step():
    model.optimizer.apply([keras.ops.ones_like(weight) for weight in model.weights], model.weights)


with strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    # The first steps overflow, which must not be reported as NaN.
    scaled = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(), initial_scale=2.0**127)
    model.compile(scaled if ARGUMENTS.get("scales_loss") else "sgd", "mse")
reach("before fit")
callback = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: reach(batch + 1))
model.fit(x, 9 * x[:, 0], 2, verbose=0, callbacks=[callback])
reach("after fit")
if ARGUMENTS.get("fits_twice"):
    model.fit(x, 9 * x[:, 0], 2, verbose=0)
for step in range(ARGUMENTS.get("loop_steps", 0)):
    reach(f"loop step {step}")
    strategy.run(train_step)
if strategy.is_chief:
    model.save("final.keras")
