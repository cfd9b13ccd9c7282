"""One worker of benchmarks.gpu: trains, and prints its measurements as a line of JSON."""

from __future__ import annotations

import dataclasses
import json
import pathlib
import statistics
import tempfile
import time

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags

import tf_syncdist
from benchmarks.common import fit_models
from benchmarks.gpu import copies as gpu_copies
from tf_syncdist.keras_hooks import compiled_steps
from tf_syncdist.tf_internals import devices, overriding

_LOGICAL_DEVICES = flags.DEFINE_integer("logical_devices", 0, "CPU devices that stand for GPUs.")
_MODEL = flags.DEFINE_string("model", "ResNet50", "The timed model.")
_BATCH_SIZE = flags.DEFINE_integer("batch_size", 32, "Images per device.")
_STEPS = flags.DEFINE_integer("steps", 20, "Steps in each timed turn.")
_TURNS = flags.DEFINE_integer("turns", 5, "Timed turns of each system.")
_LONG_STEPS = flags.DEFINE_integer("long_steps", 300, "Steps before the weights are compared.")

# The first steps trace and compile functions.
_WARM_UP_STEPS = 5
_PROFILED_STEPS = 5


def _small_model_weights(strategy: tf.distribute.Strategy) -> list[float]:
    """Trains with sparse gradients, accumulation, int32 input and uneven batches."""
    keras.utils.set_random_seed(1)
    ids = np.random.default_rng(0).integers(20, size=(62, 3), dtype=np.int32)
    with strategy.scope():
        layers = [keras.layers.Embedding(20, 2), keras.layers.Flatten(), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((3,), dtype="int32"), *layers])
        model.compile(keras.optimizers.SGD(0.1, 0.9, gradient_accumulation_steps=2), "mse")
    model.fit(ids, ids[:, :1] / 10, batch_size=31, epochs=4, shuffle=False, verbose=0)
    return np.concatenate([weights.ravel() for weights in model.get_weights()]).tolist()


def _timed_model(strategy: tf.distribute.Strategy, is_compiled: bool) -> keras.Model:
    with strategy.scope():
        if _MODEL.value == "ResNet50":
            model = keras.applications.ResNet50(weights=None, classifier_activation=None)
        else:
            model = fit_models.build(_MODEL.value)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.SGD(0.001, momentum=0.9), loss, jit_compile=is_compiled)
    return model


def _fit(model: keras.Model, steps: int) -> float:
    """Trains, and returns the milliseconds per step. An extra first step is not timed."""
    generator = np.random.default_rng(0)
    count = _BATCH_SIZE.value * int(model.distribute_strategy.num_replicas_in_sync)
    x = generator.random((count, *model.input_shape[1:]), np.float32)
    y = generator.integers(model.output_shape[-1], size=count, dtype=np.int32)
    data = tf.data.Dataset.from_tensors((x, y)).repeat().prefetch(2)
    ends = []
    timer = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: ends.append(time.perf_counter())
    )
    model.fit(data, steps_per_epoch=steps + 1, verbose=0, shuffle=False, callbacks=[timer])
    return 1000 * (ends[-1] - ends[0]) / steps


def _traced_in_segments(strategy: tf.distribute.Strategy) -> keras.Model:
    """Returns a model whose step is compiled as on several hosts, but sends as the others do."""
    model, tracer = _timed_model(strategy, True), strategy.extended.tracer
    capabilities = dataclasses.replace(tracer.capabilities, overlaps=True)
    with overriding.changed(tracer, {"capabilities": capabilities}):
        _fit(model, _WARM_UP_STEPS)
    return model


def _after_long_training(model: keras.Model) -> dict[str, object]:
    """Returns the state of each device's weights, and what is copied in a step."""
    _fit(model, _LONG_STEPS.value)
    with tempfile.TemporaryDirectory(prefix="benchmark_") as directory:
        tf.profiler.experimental.start(directory)
        _fit(model, _PROFILED_STEPS - 1)
        tf.profiler.experimental.stop()
        copies = gpu_copies.read(pathlib.Path(directory), _PROFILED_STEPS)
    strategy, weights = model.distribute_strategy, [w.numpy() for w in model.trainable_variables]
    replicas = (strategy.experimental_local_results(w.value) for w in model.trainable_variables)
    return {
        "copies": copies,
        "gradient_megabytes": sum(w.nbytes for w in weights) / 1e6,
        "weights_sha256": [
            tf_syncdist.variables_sha256(one) for one in zip(*replicas, strict=True)
        ],
        "finite": all(bool(np.isfinite(w).all()) for w in weights),
        "is_compiled": bool(model.jit_compile or compiled_steps.compiles(model)),
    }


def main(argv: list[str]) -> None:
    if _LOGICAL_DEVICES.value:
        (cpu,) = tf.config.list_physical_devices("CPU")
        logical = [tf.config.LogicalDeviceConfiguration()] * _LOGICAL_DEVICES.value
        tf.config.set_logical_device_configuration(cpu, logical)
        devices.ACCELERATOR = "CPU"
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False, detection_seconds=60)
    gpus = map(tf.config.experimental.get_device_details, tf.config.get_visible_devices("GPU"))
    found: dict[str, object] = {
        "devices": [details.get("device_name", "GPU") for details in gpus],
        "small_model": _small_model_weights(strategy),
    }
    models = {}
    if strategy.num_workers == 1:
        plain = tf.distribute.get_strategy()
        found["reference"] = _small_model_weights(plain)
        mirrored = tf.distribute.MirroredStrategy(strategy.extended.worker_devices)
        models["plain Keras on one device"] = _timed_model(plain, False)
        models["MirroredStrategy"] = _timed_model(mirrored, False)
    models["tf-syncdist"] = _timed_model(strategy, False)
    models["tf-syncdist, XLA"] = compiled = _timed_model(strategy, True)
    for model in models.values():
        _fit(model, _WARM_UP_STEPS)
    if strategy.num_workers > 1 and len(strategy.extended.worker_devices) == 1:
        models["tf-syncdist, XLA in segments"] = _traced_in_segments(strategy)
    # The systems take turns, so that a change of the machine's speed affects them all.
    turns = [{n: _fit(m, _STEPS.value) for n, m in models.items()} for _ in range(_TURNS.value)]
    found["milliseconds"] = {n: statistics.median(turn[n] for turn in turns) for n in models}
    print(f"measured {json.dumps(found | _after_long_training(compiled))}", flush=True)


if __name__ == "__main__":
    app.run(main)
