"""An MLP whose layers sleep in both passes, so that its gradients become ready one by one.

The transfer can then overlap with the computation. A pause in the backward pass delays only the
slices of the earlier layers, so the slices of one round get different contributors.
"""

import time
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf

from benchmarks.stragglers.scenarios import PASS_FRACTIONS, Scenario

FORWARD, BACKWARD = range(2)


class LayerPacer:
    """Sleeps for one layer's part of a pass, in proportion to the examples, and for its pauses.

    Args:
        scenario: Gives the normal time and the number of layers.
        pauses: This worker's additional seconds, as [step, pass, layer].
    """

    def __init__(self, scenario: Scenario, pauses: np.ndarray) -> None:
        self._scenario, self._pauses, self._step = scenario, pauses, 0

    def end_step(self) -> None:
        """Must also be called for a replayed step, so that all systems pause in the same rounds."""
        self._step += 1

    def sleep(self, examples: int, direction: int, layer: int) -> None:
        scenario = self._scenario
        parts = examples * scenario.workers / scenario.batch_size
        seconds = parts * scenario.step_seconds * PASS_FRACTIONS[direction] / scenario.task.depth
        time.sleep(seconds + self._pauses[self._step, direction, layer])


class _Paced(keras.layers.Layer):
    def __init__(self, pacer: LayerPacer, index: int) -> None:
        super().__init__()
        self._pacer, self._index = pacer, index

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        @tf.custom_gradient
        def paced(values: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
            return self._delay(values, FORWARD), lambda gradient: self._delay(gradient, BACKWARD)

        return paced(inputs) if training else inputs

    def _delay(self, tensor: tf.Tensor, direction: int) -> tf.Tensor:
        def sleep(values: np.ndarray) -> np.ndarray:
            self._pacer.sleep(len(values), direction, self._index)
            return values

        delayed = tf.numpy_function(sleep, [tensor], tensor.dtype, stateful=False)
        return tf.ensure_shape(delayed, tensor.shape)


def build(scenario: Scenario, pacer: LayerPacer) -> keras.Model:
    """Returns a model that maps images to logits."""
    images = keras.Input((28, 28), dtype="uint8")
    x = keras.layers.Flatten()(keras.layers.Rescaling(1 / 128, -0.5)(images))
    for index in range(scenario.task.depth):
        x = _Paced(pacer, index)(keras.layers.Dense(scenario.task.width, "relu")(x))
    return keras.Model(images, keras.layers.Dense(10)(x))
