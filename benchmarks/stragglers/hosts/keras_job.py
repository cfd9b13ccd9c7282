"""Trains a dense model with `fit` until the benchmark stops it."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from benchmarks.stragglers.hosts import trials
from benchmarks.stragglers.scenarios import OPTIONS


class _Paced(keras.layers.Layer):
    examples = 0

    def call(self, features: tf.Tensor) -> tf.Tensor:
        def pace(values: np.ndarray) -> np.ndarray:
            self.examples = len(values)
            trials.compute(len(values))
            return values

        paced = tf.numpy_function(pace, [features], features.dtype, stateful=False)
        return tf.ensure_shape(paced, features.shape)


def train(system: str, stop: Path, on_step: Callable[[int], None]) -> None:
    """Calls `on_step` with the number of this worker's examples that updates have used so far."""
    options = OPTIONS["backup" if system == "ps" else system]
    strategy = tf_syncdist.SyncReplicasStrategy(**options, connect_timeout_seconds=240)
    with contextlib.closing(strategy):
        with strategy.scope():
            paced = _Paced()
            dense = [keras.layers.Dense(units) for units in (trials.WIDTH, 1)]
            model = keras.Sequential([keras.Input((trials.WIDTH,)), paced, *dense])
            model.compile(keras.optimizers.SGD(1e-5), "mse")

        def end_step(batch: int, logs: dict) -> None:
            on_step(strategy.local_report().contributed * paced.examples)
            if stop.exists():
                model.stop_training = True

        x = np.random.default_rng(0).random((trials.BATCH_SIZE, trials.WIDTH), "float32")
        batches = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).repeat().batch(len(x))
        clock = keras.callbacks.LambdaCallback(on_train_batch_end=end_step)
        model.fit(batches, steps_per_epoch=10**6, shuffle=False, callbacks=[clock], verbose=0)
