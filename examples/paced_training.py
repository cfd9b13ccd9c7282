"""One worker of compare_mechanisms.py: trains with `fit`, and sleeps as if it had an accelerator.

A few CPU cores cannot compute a large model for several workers at once. So the model is small, and
each layer sleeps in the forward and in the backward pass, in proportion to the worker's examples.
"""

import contextlib
import time
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from mnist_data import NUM_CLASSES, load_digits

import tf_syncdist

BATCH_SIZE = 96  # Both three and four workers divide it.
HIDDEN_LAYERS, UNITS = 6, 384  # 3 MB of gradients.
FORWARD_FRACTION = 1 / 3  # A backward pass takes about twice as long as a forward pass.


class Pacer(keras.callbacks.Callback):
    """Follows the steps of `fit`, and sleeps for the current step's time.

    Args:
        example_seconds: This worker's time for one example, in each step.
    """

    def __init__(self, example_seconds: np.ndarray) -> None:
        super().__init__()
        self.first_step_at = 0.0
        self._example_seconds, self._step = example_seconds, 0

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        # A late worker also gets this call for the steps that it replays without computing.
        self._step = batch

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if batch == 0:
            self.first_step_at = time.monotonic()

    def delay(self, tensor: tf.Tensor, fraction: float) -> tf.Tensor:
        """Returns a batch of values after sleeping for a fraction of their step time."""

        def sleep(values: np.ndarray) -> np.ndarray:
            time.sleep(fraction * len(values) * self._example_seconds[self._step])
            return values

        delayed = tf.numpy_function(sleep, [tensor], tensor.dtype, stateful=False)
        return tf.ensure_shape(delayed, tensor.shape)


class Paced(keras.layers.Layer):
    """Passes its input through, and sleeps for one hidden layer's part of each training pass."""

    def __init__(self, pacer: Pacer) -> None:
        super().__init__()
        self.supports_jit = False  # XLA cannot compile the call into Python.
        self._delay = pacer.delay

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        @tf.custom_gradient
        def forward(values: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
            return self._delay(values, FORWARD_FRACTION / HIDDEN_LAYERS), backward

        def backward(gradient: tf.Tensor) -> tf.Tensor:
            return self._delay(gradient, (1 - FORWARD_FRACTION) / HIDDEN_LAYERS)

        return forward(inputs) if training else inputs


def build_model(image_shape: tuple[int, ...], pacer: Pacer, steps: int) -> keras.Model:
    """Returns the compiled classifier."""
    layers = [keras.Input(image_shape), keras.layers.Flatten()]
    for _ in range(HIDDEN_LAYERS):
        layers += [keras.layers.Dense(UNITS, "relu"), Paced(pacer)]
    model = keras.Sequential([*layers, keras.layers.Dense(NUM_CLASSES)])
    # With a constant rate, the final accuracy would depend mostly on the last few batches.
    optimizer = keras.optimizers.Adam(keras.optimizers.schedules.CosineDecay(0.002, steps))
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def train(options: dict[str, Any], step_seconds: np.ndarray, seed: int) -> dict[str, float]:
    """Trains a new model, and returns this worker's measurements.

    Args:
        options: The arguments of `SyncReplicasStrategy`.
        step_seconds: The time for an equal part of the global batch, as [step, worker].
        seed: The seed of the weights and of the order of the data.
    """
    steps, workers = step_seconds.shape
    data = load_digits()
    # The job cannot prove that the Python code in `Paced`'s backward pass only sleeps.
    strategy = tf_syncdist.SyncReplicasStrategy(**options, exact=False, print_report=False)
    with contextlib.closing(strategy):
        keras.utils.set_random_seed(seed)
        pacer = Pacer(step_seconds[:, strategy.worker_index] * workers / BATCH_SIZE)
        with strategy.scope():
            model = build_model(data.x_train.shape[1:], pacer, steps)
        examples = tf.data.Dataset.from_tensor_slices((data.x_train, data.y_train))
        batches = examples.shuffle(len(data.x_train), seed=seed).repeat().batch(BATCH_SIZE)
        model.fit(batches, steps_per_epoch=steps, shuffle=False, callbacks=[pacer], verbose=0)
        ended_at = time.monotonic()

        report = strategy.report()
        part_size = BATCH_SIZE / (workers - options.get("backup_workers", 0))
        used_parts = sum(worker.contributed for worker in report.workers)
        return {
            "first_step_at": pacer.first_step_at,
            "ended_at": ended_at,
            "accuracy": float(np.mean(np.argmax(model(data.x_test), axis=1) == data.y_test)),
            "examples_per_update": part_size * used_parts / report.rounds,
        }
