"""Trains with `fit`, evaluates and saves: in plain Keras, or as one worker of a job."""

import pathlib
import time

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from benchmarks.long_jobs.job_files import Job, parse_arguments
from benchmarks.long_jobs.scenarios import BATCH_SIZE, LEARNING_RATE

_OPTIONS = {"default": {}, "shares": {"worker_shares": "auto"}, "elastic": {"elastic": True}}
_IMAGE_SIZE = (64, 64)
# The number of examples in each call of the accelerator.
_COMPUTED: list[int] = []


class _Accelerator(layers.Layer):
    """Sleeps in proportion to the training examples, as a host that waits for its GPU does."""

    def __init__(self, batch_seconds: float, pause_period: float = 0.0, seed: int = 0) -> None:
        super().__init__()
        self._example_seconds, self._pause_period = batch_seconds / BATCH_SIZE, pause_period
        self._seed = seed

    def call(self, images: tf.Tensor, training: bool = False) -> tf.Tensor:
        if not training:
            return images
        delayed = tf.numpy_function(self._sleep, [images], images.dtype, stateful=False)
        return tf.ensure_shape(delayed, images.shape)

    def _sleep(self, images: np.ndarray) -> np.ndarray:
        seconds = len(images) * self._example_seconds
        _COMPUTED.append(len(images))
        if self._pause_period:
            random = np.random.default_rng([self._seed, len(_COMPUTED)])
            seconds += random.uniform(1, 2) * (random.random() < seconds / self._pause_period)
        time.sleep(seconds)
        return images


def _small_cnn(accelerator: _Accelerator) -> keras.Model:
    convolutions = [layers.Conv2D(n, 3, strides=2, activation="relu") for n in (8, 16)]
    head = [layers.Flatten(), layers.Dense(48, "relu"), layers.Dense(10)]
    front = [keras.Input((28, 28, 1)), accelerator, layers.Rescaling(1 / 255)]
    return keras.Sequential([*front, *convolutions, *head])


def _mobilenet() -> keras.Model:
    shape = (*_IMAGE_SIZE, 3)
    network = keras.applications.MobileNet(
        shape, alpha=0.5, weights=None, classes=10, classifier_activation=None
    )
    for layer in network.layers:
        if isinstance(layer, layers.BatchNormalization):
            layer.momentum = 0.9  # The default needs more steps than this job has.
    return keras.Sequential([keras.Input(shape), layers.Rescaling(1 / 255), network])


def _batches(job: Job, split: str) -> tf.data.Dataset:
    if job.scenario.is_emulated:
        x, y = job.arrays(split)
        examples = tf.data.Dataset.from_tensor_slices((x[..., None], y))
        batches = examples.shuffle(len(y), job.seed).batch(BATCH_SIZE)
    else:
        folder = pathlib.Path(job.data_dir, split)
        batches = keras.utils.image_dataset_from_directory(
            folder, batch_size=BATCH_SIZE, image_size=_IMAGE_SIZE, seed=job.seed
        )
    options = tf.data.Options()
    # On one core, the autotuning thread would delay the end of plain Keras' epochs.
    options.autotune.enabled = False
    return batches.with_options(options)


def main(job: Job, host: int) -> None:
    scenario, is_plain = job.scenario, job.system == "plain"
    if is_plain:
        strategy = tf.distribute.get_strategy()
    else:
        import tf_syncdist

        both = {"worker_shares": "auto", "cutoff": tf_syncdist.cutoff.LearnedCutoff()}
        strategy = tf_syncdist.SyncReplicasStrategy(**(_OPTIONS | {"both": both})[job.system])
    keras.utils.set_random_seed(job.seed)
    with strategy.scope():
        seconds, seed = scenario.batch_seconds[host], 100 * job.seed + host
        accelerator = _Accelerator(seconds, scenario.pause_period, seed)
        model = _small_cnn(accelerator) if scenario.is_emulated else _mobilenet()
        rate = keras.optimizers.schedules.CosineDecay(LEARNING_RATE, scenario.steps)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.Adam(rate), loss, metrics=["accuracy"])

    calls = late = 0

    def record_step(batch: int, logs: dict) -> None:
        """Records the examples that this worker has computed, less those that came too late."""
        nonlocal calls, late
        now_late = 0 if is_plain else strategy.local_report().late
        dropped = (now_late - late) * sum(_COMPUTED[-1:])
        job.record("step", host=host, examples=sum(_COMPUTED[calls:]) - dropped)
        calls, late = len(_COMPUTED), now_late

    history = model.fit(
        _batches(job, "train"),
        epochs=scenario.epochs,
        validation_data=_batches(job, "test"),
        validation_freq=scenario.epochs,
        callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=record_step)],
        shuffle=False,
        verbose=2,
    )
    if is_plain or strategy.is_chief:
        model.save(job.output("model.keras"))
        accuracy, updates = history.history["val_accuracy"][-1], int(model.optimizer.iterations)
        job.record("saved", accuracy=accuracy, updates=updates)


if __name__ == "__main__":
    main(*parse_arguments())
