"""Records the copies and the peak device memory of steady steps on a simulated GPU."""

import gc
import os
from typing import Any

import keras
import numpy as np
import simulated_gpu
import task
import tensorflow as tf
from keras import layers

import tf_syncdist
from tf_syncdist.control.job_state import JobState
from tf_syncdist.strategies import replica_options

IS_PLAIN = "TF_CONFIG" not in os.environ
SCHEDULES = task.ARGUMENTS.get("schedules", ["default"])
# Examples per device. After a second size, Keras traces the step for any size.
SIZES = {"static": 16, "dynamic": 15}
# One `fit` has a phase for each size and schedule. The last step of a phase is steady.
PHASE_STEPS = 3


def schedule_of(step: int) -> str:
    return SCHEDULES[step // PHASE_STEPS % len(SCHEDULES)]


def create_strategy() -> tf.distribute.Strategy:
    if IS_PLAIN:
        return tf.distribute.get_strategy()
    if "layers" in SCHEDULES:
        # A job on several hosts chooses its schedule by timing.
        replica_options.spans_hosts = lambda role: True
        JobState.is_layered = lambda self, step: schedule_of(step) == "layers"
    options = {name: value for name, value in task.patience().items() if name != "bucket_bytes"}
    return tf_syncdist.SyncReplicasStrategy(detection_seconds=60.0, **options)


def cnn() -> keras.Model:
    convolutions = [layers.Conv2D(n, 3, activation="relu") for n in (32, 128, 192, 192, 192)]
    head = [layers.GlobalAveragePooling2D(), layers.Dense(10)]
    return keras.Sequential([keras.Input((16, 16, 3)), *convolutions, *head])


def transformer() -> keras.Model:
    inputs = hidden = keras.Input((32, 192))
    normalized = layers.LayerNormalization()(hidden)
    hidden += layers.MultiHeadAttention(4, 48)(normalized, normalized)
    # A step is cut into segments only if its gradients exceed 2 MiB.
    hidden += layers.Dense(192)(layers.Dense(1024, "gelu")(layers.LayerNormalization()(hidden)))
    return keras.Model(inputs, layers.GlobalAveragePooling1D()(hidden))


class Meter(keras.callbacks.Callback):
    """Records each step's events, and its peak memory beyond that of earlier models."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[dict[str, Any]] = []
        gc.collect()
        self._baseline = tf.config.experimental.get_memory_info("GPU:0")["current"]

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        simulated_gpu.take_events()
        tf.config.experimental.reset_memory_stats("GPU:0")

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        peak = tf.config.experimental.get_memory_info("GPU:0")["peak"] - self._baseline
        events = [event for event in simulated_gpu.take_events() if event.kind != "kernel"]
        self.steps.append({"peak_bytes": peak, "events": events})


def measure(create_model: Any) -> dict[str, Any]:
    meter = Meter()
    with strategy.scope():
        model = create_model()
        model.compile("adam", "mse")
    models.append(model)  # Freeing it later would lower the next model's baseline.
    shapes = model.input_shape[1:], model.output_shape[1:]
    sizes = np.repeat(list(SIZES.values()), PHASE_STEPS * len(SCHEDULES))
    sizes *= 1 if IS_PLAIN else strategy.num_replicas_in_job
    with tf.device("/CPU:0"):
        data = tf.data.Dataset.from_tensor_slices(sizes)
        data = data.map(lambda size: tuple(tf.ones((size, *shape)) for shape in shapes))
    model.fit(data, shuffle=False, verbose=0, callbacks=[meter])
    steady = iter(meter.steps[PHASE_STEPS - 1 :: PHASE_STEPS])
    return {
        "gradient_bytes": [4 * int(np.prod(v.shape)) for v in model.trainable_variables],
        "batch_bytes": [4 * n * int(np.prod(shape)) for n in SIZES.values() for shape in shapes],
    } | {name: {schedule: next(steady) for schedule in SCHEDULES} for name in SIZES}


MODELS = {"cnn": cnn, "transformer": transformer}
strategy, models = create_strategy(), []
results = {name: measure(MODELS[name]) for name in task.ARGUMENTS.get("models", MODELS)}
task.write(0 if IS_PLAIN else strategy.worker_index, results)
