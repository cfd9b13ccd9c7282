"""A training whose steps sleep, so that their time does not depend on the cores there are."""

from __future__ import annotations

from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf

_BATCH_SIZE, _FEATURES = 32, 16


def training(
    strategy: tf.distribute.Strategy,
    worker_index: int,
    sleep: Callable[[], None],
    microbatches: int | None = None,
) -> tuple[keras.Model, Callable[[], None]]:
    """Returns a small model and a compiled step of it, which sleeps before it computes."""
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = keras.Sequential([keras.Input((_FEATURES,)), keras.layers.Dense(10)])
        optimizer = keras.optimizers.SGD(0.01, gradient_accumulation_steps=microbatches)
        optimizer.build(model.trainable_variables)

    def later(features: np.ndarray) -> np.ndarray:
        sleep()
        return features

    def step_fn(features: tf.Tensor) -> None:
        # Inside the step, so that a replayed one does not sleep; the gradients depend on its
        # output, so that they cannot be computed or sent earlier.
        slept = tf.numpy_function(later, [features], features.dtype)
        slept.set_shape(features.shape)
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(slept, training=True)))
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))

    @tf.function
    def train_step(features: tf.Tensor) -> None:
        strategy.run(step_fn, args=(features,))

    values = np.random.default_rng(worker_index).standard_normal((_BATCH_SIZE, _FEATURES))
    batch = tf.constant(values, tf.float32)
    return model, lambda: train_step(batch)


def counts(strategy: tf.distribute.Strategy) -> dict[str, int]:
    """Returns what has become of the rounds of this worker so far."""
    report = strategy.local_report()
    return {name: int(getattr(report, name)) for name in ("contributed", "late", "replayed")}
