"""Trains the same model with and without XLA, under a strategy that averages models."""

import time
from pathlib import Path
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from tensorflow.python.ops.control_flow_util import GraphOrParentsInXlaContext

import tf_syncdist
from tf_syncdist.mixing import gossip

NAME = task.ARGUMENTS["strategy"]
DIRECTORY = Path(task.ARGUMENTS["directory"])
STEPS, BATCH_SIZE = 6, 4

strategy = getattr(tf_syncdist, NAME)(
    connect_timeout_seconds=100.0,
    timeout_seconds=150.0,
    detection_seconds=60.0,
    **task.ARGUMENTS["options"],
)
# The two `fit` calls would draw different gossip partners, so each worker always takes the other.
gossip.drawn = lambda _, workers: (strategy.worker_index + 1) % workers


class Seen(keras.layers.Layer):
    """Records whether XLA compiles the function that was traced last."""

    compiled = False

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        Seen.compiled = GraphOrParentsInXlaContext(tf.compat.v1.get_default_graph())
        return inputs


class Turns(keras.callbacks.Callback):
    """Lets asynchronous workers alternate, so that the result does not depend on their speed."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def _marker(self, batch: int, offset: int = 0) -> Path:
        return DIRECTORY / f"{self._name}.turn-{2 * batch + strategy.worker_index + offset}"

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        deadline = time.monotonic() + 100
        while (batch or strategy.worker_index) and not self._marker(batch, -1).exists():
            assert time.monotonic() < deadline, "the other worker has not taken its turn"
            time.sleep(0.005)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self._marker(batch).touch()
        if batch == STEPS - 1:
            # The end of `fit` publishes a model, which the other worker's last step might pull.
            task.meet(strategy, f"{self._name}.last")


def weights_of(model: keras.Model) -> list[float]:
    return np.concatenate([w.ravel() for w in model.get_weights()]).tolist()


def train(jit_compile: bool) -> dict[str, Any]:
    keras.utils.set_random_seed(1)
    with strategy.scope():
        layers = [keras.layers.Dense(5, "tanh"), Seen(), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((3,)), *layers])
        model.compile(keras.optimizers.SGD(0.05, momentum=0.9), "mse", jit_compile=jit_compile)
    start = weights_of(model)
    learners = 2 * task.ARGUMENTS["options"].get("learners_per_device", 1)
    x = np.random.RandomState(0).randn(learners * STEPS * BATCH_SIZE, 3).astype("float32")
    callbacks = [] if NAME == "ModelAveragingStrategy" else [Turns(f"xla-{jit_compile}")]
    history = model.fit(
        x, x.sum(axis=1), batch_size=BATCH_SIZE, shuffle=False, verbose=0, callbacks=callbacks
    )
    found = {"compiled": Seen.compiled, "start": start, "loss": history.history["loss"]}
    # With gossip, this publishes the worker's last weights for the mean that is read below.
    strategy.synchronize()
    task.meet(strategy, f"trained-{jit_compile}")
    found["end"] = weights_of(model)
    # XLA cannot call Python, as an asynchronous strategy does before a function that only reads.
    infer = tf.function(lambda: strategy.run(lambda: model(x[:2])), jit_compile=jit_compile)
    found["inferred"] = strategy.experimental_local_results(infer())[0].numpy().tolist()
    task.meet(strategy, f"read-{jit_compile}")
    return found


task.write(strategy.worker_index, {"xla": train(True), "plain": train(False)})
