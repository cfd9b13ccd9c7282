"""One worker of `layouts.py`: trains, and prints its measurements as a line of JSON."""

import json
import pathlib
import statistics
import tempfile

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags

import tf_syncdist
from benchmarks.gpu import copies as gpu_copies
from benchmarks.gpu import models, settings
from tf_syncdist.keras_hooks import compiled_steps
from tf_syncdist.tf_internals import devices

_LOGICAL_DEVICES = flags.DEFINE_integer("logical_devices", 0, "CPU devices that stand for GPUs.")
_MODEL = flags.DEFINE_string("model", None, "See `settings.py`.", required=True)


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


def _fit(model: keras.Model) -> models.StepTimer:
    """Trains for one turn."""
    case = settings.case_of(_MODEL.value)
    timer, replicas = models.StepTimer(case.steps), model.distribute_strategy.num_replicas_in_sync
    data = models.batches(model, case.batch_size * int(replicas))
    model.fit(
        data, steps_per_epoch=timer.steps_per_epoch, verbose=0, shuffle=False, callbacks=[timer]
    )
    return timer


def _after_training(model: keras.Model) -> dict[str, object]:
    """Returns the state of each device's weights, and what is copied in a step."""
    with tempfile.TemporaryDirectory(prefix="benchmark_") as directory:
        tf.profiler.experimental.start(directory)
        steps = _fit(model).steps_per_epoch
        tf.profiler.experimental.stop()
        copies = gpu_copies.read(pathlib.Path(directory), steps)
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
    name, timed = _MODEL.value, {}
    if strategy.num_workers == 1:
        plain = tf.distribute.get_strategy()
        found["reference"] = _small_model_weights(plain)
        mirrored = tf.distribute.MirroredStrategy(strategy.extended.worker_devices)
        timed["plain Keras on one device"] = models.build(name, plain, jit_compile=False)
        timed["MirroredStrategy"] = models.build(name, mirrored, jit_compile=False)
    timed["tf-syncdist"] = models.build(name, strategy, jit_compile=False)
    timed["tf-syncdist, XLA"] = compiled = models.build(name, strategy, jit_compile=True)
    # The systems take turns, so that a change of the machine's speed affects them all.
    turns = [{n: _fit(m).seconds for n, m in timed.items()} for _ in range(settings.TURNS.value)]
    found["milliseconds"] = {n: 1000 * statistics.median(turn[n] for turn in turns) for n in timed}
    print(f"measured {json.dumps(found | _after_training(compiled))}", flush=True)


if __name__ == "__main__":
    app.run(main)
