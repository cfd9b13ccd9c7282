"""One worker of benchmarks.gpu: trains, and prints what it has measured as a line of JSON."""

from __future__ import annotations

import contextlib
import json
import pathlib
import tempfile
import time

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags

import tf_syncdist
from benchmarks.common import fit_models
from benchmarks.gpu import copies as gpu_copies

_SYSTEM = flags.DEFINE_enum("system", "ours", ["plain", "ours"], "With a strategy or without.")
_MODEL = flags.DEFINE_enum("model", "ResNet50", ["ResNet50", "mlp"], "What is trained.")
_BATCH_SIZE = flags.DEFINE_integer("batch_size", 32, "Images that a worker takes in a step.")
_STEPS = flags.DEFINE_integer("steps", 50, "Timed steps.")
_LONG_STEPS = flags.DEFINE_integer(
    "long_steps", 0, "Further steps, of which the last are profiled."
)

# They trace and compile functions.
_FIRST_STEPS = 5
_PROFILED_STEPS = 5


def _model(compiled: bool) -> keras.Model:
    if _MODEL.value == "mlp":
        model = fit_models.build("mlp")
    else:
        keras.utils.set_random_seed(1)
        # 25.6 million weights, so 102 MB of gradients.
        model = keras.applications.ResNet50(weights=None, classifier_activation=None)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.001, momentum=0.9), loss, jit_compile=compiled)
    return model


def _data(model: keras.Model, workers: int) -> tf.data.Dataset:
    generator = np.random.default_rng(0)
    # Batches are those of an update.
    count = _BATCH_SIZE.value * workers
    x = generator.random((count, *model.input_shape[1:]), np.float32)
    y = generator.integers(model.output_shape[-1], size=count)
    return tf.data.Dataset.from_tensors((x, y)).cache().repeat().prefetch(2)


def _fit(model: keras.Model, data: tf.data.Dataset, steps: int) -> float:
    """Trains, and returns how many milliseconds a step has taken."""
    begin = time.perf_counter()
    model.fit(data, steps_per_epoch=steps, verbose=0, shuffle=False)
    return 1000 * (time.perf_counter() - begin) / steps


def _train_for_long(model: keras.Model, data: tf.data.Dataset) -> dict[str, object]:
    """Returns what the weights are like in the end, and what is copied in a step."""
    _fit(model, data, _LONG_STEPS.value)
    with tempfile.TemporaryDirectory(prefix="benchmark_") as directory:
        tf.profiler.experimental.start(directory)
        _fit(model, data, _PROFILED_STEPS)
        tf.profiler.experimental.stop()
        copies = gpu_copies.read(pathlib.Path(directory), _PROFILED_STEPS)
    weights = [w.numpy() for w in model.trainable_variables]
    return {
        "copies": copies,
        "gradient_megabytes": sum(w.nbytes for w in weights) / 1e6,
        "weights_sha256": tf_syncdist.variables_sha256(model.trainable_variables),
        "finite": all(bool(np.isfinite(w).all()) for w in weights),
    }


def main(argv: list[str]) -> None:
    """Trains a model that is not compiled, and one that is."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    workers = 1
    scope: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    if _SYSTEM.value == "ours":
        strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
        workers, scope = strategy.num_workers, strategy.scope()
    found: dict[str, object] = {
        "devices": [
            tf.config.experimental.get_device_details(gpu).get("device_name", gpu.name)
            for gpu in tf.config.get_visible_devices("GPU")
        ]
    }
    with scope:
        models = {"plain": _model(False), "compiled": _model(True)}
    data = _data(models["plain"], workers)
    for name, model in models.items():
        _fit(model, data, _FIRST_STEPS)
        found[f"{name}_milliseconds"] = _fit(model, data, _STEPS.value)
        if name == "plain" and _LONG_STEPS.value:
            found |= _train_for_long(model, data)
    print(f"measured {json.dumps(found)}", flush=True)


if __name__ == "__main__":
    app.run(main)
