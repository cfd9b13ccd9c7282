"""Trains one scenario's network with `fit`, until it reaches the target accuracy."""

import time
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from benchmarks.stragglers import paced_mlp
from benchmarks.stragglers.scenarios import PASS_FRACTIONS, STEPS_PER_EPOCH, Scenario
from benchmarks.time_to_accuracy import keras_models, tasks
from benchmarks.time_to_accuracy.results import Row


class Pacer:
    """Sleeps in proportion to the examples, as if this worker computed a much larger model.

    Args:
        scenario: Gives the normal time.
        slowdowns: This worker's factor on that time in each step.
    """

    def __init__(self, scenario: Scenario, slowdowns: np.ndarray) -> None:
        self._scenario, self._slowdowns, self._step = scenario, slowdowns, 0

    def end_step(self) -> None:
        self._step += 1

    def sleep(self, examples: int, training: bool) -> None:
        scenario, index = self._scenario, self._step
        if scenario.is_predicted and not training:
            return
        parts = examples * scenario.workers / scenario.batch_size
        parts *= 1 if training else PASS_FRACTIONS[paced_mlp.FORWARD]
        time.sleep(parts * scenario.step_seconds * self._slowdowns[index % len(self._slowdowns)])


class _Paced(keras.layers.Layer):
    def __init__(self, pacer: Pacer) -> None:
        super().__init__()
        self._pacer = pacer

    def call(self, images: tf.Tensor, training: bool = False) -> tf.Tensor:
        def pace(values: np.ndarray) -> np.ndarray:
            self._pacer.sleep(len(values), training)
            return values

        paced = tf.numpy_function(pace, [images], images.dtype, stateful=False)
        return tf.ensure_shape(paced, images.shape)


def _build(scenario: Scenario, pacer: Pacer | paced_mlp.LayerPacer | None) -> keras.Model:
    if isinstance(pacer, paced_mlp.LayerPacer):
        return paced_mlp.build(scenario, pacer)
    model = keras_models.build(scenario.task)
    if pacer is None:
        return model
    images = keras.Input((28, 28), dtype="uint8")
    return keras.Model(images, model(_Paced(pacer)(images)))


def train(
    strategy: Any,
    scenario: Scenario,
    data: tasks.Data,
    seed: int,
    pacer: Pacer | paced_mlp.LayerPacer | None,
    barrier: Callable[[], object],
) -> Row:
    """Returns `step_ends`, and a `curve` of the call of `fit`, the first step and each epoch."""
    keras.utils.set_random_seed(seed)
    with strategy.scope():
        model = _build(scenario, pacer)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.Adam(scenario.learning_rate), loss, metrics=["accuracy"])
    examples, validation = (
        tf.data.Dataset.from_tensor_slices(tuple(part)).batch(scenario.batch_size)
        for part in (data.train, data.validation)
    )
    barrier()
    curve, step_ends = [(0, time.time(), 0.0)], []

    def end_step(batch: int, logs: dict) -> None:
        if pacer is not None:
            pacer.end_step()
        step_ends.append(time.time())
        if len(curve) == 1:
            curve.append((1, step_ends[0], 0.0))

    def end_epoch(epoch: int, logs: dict) -> None:
        curve.append(((epoch + 1) * STEPS_PER_EPOCH, time.time(), logs["val_accuracy"]))
        has_reached_target = any(accuracy >= scenario.target for _, _, accuracy in curve)
        model.stop_training = has_reached_target and epoch + 1 >= scenario.min_epochs

    clock = keras.callbacks.LambdaCallback(on_train_batch_end=end_step, on_epoch_end=end_epoch)
    model.fit(
        examples,
        epochs=scenario.max_epochs,
        steps_per_epoch=STEPS_PER_EPOCH,
        validation_data=validation,
        shuffle=False,
        callbacks=[clock],
        verbose=0,
    )
    return {"curve": curve, "step_ends": step_ends}
