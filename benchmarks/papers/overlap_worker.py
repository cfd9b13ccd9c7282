"""One worker of benchmarks.papers: averages models over a slow link, in steps of known length."""

from __future__ import annotations

import time

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from benchmarks.common import worker

_STEPS = 12
_PAUSE_SECONDS = 0.2
# 800 kB there and back take some 120 ms.
_GBPS = 0.11


class _Waiting(keras.layers.Layer):
    """Waits in training, in place of computing."""

    seconds = 0.0

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        """Returns the inputs, later."""
        if not training or not tf.is_symbolic_tensor(inputs):
            return inputs

        def wait(values: np.ndarray) -> np.ndarray:
            time.sleep(_Waiting.seconds)
            return values

        waited = tf.numpy_function(wait, [inputs], inputs.dtype)
        waited.set_shape(inputs.shape)
        return waited


def _measure() -> dict[str, float]:
    """Measures steps that compute, that exchange, and that do both."""
    strategy = tf_syncdist.ModelAveragingStrategy(transport="tcp")
    with strategy.scope():
        layers = [keras.Input((400,)), _Waiting(), keras.layers.Dense(500), keras.layers.Dense(1)]
        model = keras.Sequential(layers)
        model.compile(keras.optimizers.SGD(1e-6), "mse")
    x = np.random.default_rng(0).standard_normal((2 * _STEPS, 400)).astype(np.float32)

    def seconds(pause: float, gbps: float) -> float:
        _Waiting.seconds, strategy.limit_gbps = pause, gbps
        begins: list[float] = []
        note = keras.callbacks.LambdaCallback(
            on_train_batch_begin=lambda batch, logs: begins.append(time.monotonic())
        )
        model.fit(x, x[:, :1], batch_size=1, verbose=0, callbacks=[note])
        return float(np.median(np.diff(begins)))

    seconds(0.0, 0.0)
    return {
        "compute": seconds(_PAUSE_SECONDS, 0.0),
        "exchange": seconds(0.0, _GBPS),
        "both": seconds(_PAUSE_SECONDS, _GBPS),
    }


if __name__ == "__main__":
    worker.run(_measure)
