"""Trains a small model with optimizers and options of many kinds, one after the other."""

import contextlib
import functools
from typing import Any

import keras
import numpy as np
import task

import tf_syncdist

BATCH_SIZE = 24
STEPS = 12
WORDS = 7

random = np.random.RandomState(3)
x = random.randn(BATCH_SIZE * STEPS, 6).astype("float32")
y = (x[:, :3] * x[:, 3:]).astype("float32")
# Few different words, so that every batch has each of them several times, on every worker.
words = random.randint(0, WORDS, (BATCH_SIZE * STEPS, 6))

_OPTIMIZERS = keras.optimizers
_LIMIT = 0.02


def build(case: dict[str, Any], strategy: Any, pause: float) -> keras.Model:
    inputs = keras.Input((6,))
    hidden = inputs
    if case.get("words"):
        hidden = keras.layers.Flatten()(keras.layers.Embedding(WORDS, 3)(inputs))
    hidden = keras.layers.Dense(8, activation="tanh")(hidden)
    # A custom layer costs further traces, so only a job with a straggler has one.
    if task.ARGUMENTS["backup_workers"]:
        hidden = task.FallsBehind(pause, strategy)(hidden)
    return keras.Model(inputs, keras.layers.Dense(3, dtype="float32")(hidden))


def cases() -> dict[str, dict[str, Any]]:
    """Returns what to train with, by name."""
    sgd = functools.partial(_OPTIMIZERS.SGD, 0.1, momentum=0.9)
    accumulating = functools.partial(sgd, gradient_accumulation_steps=4)
    return {
        "accumulation_scaled_sgd": {
            "optimizer": lambda: _OPTIMIZERS.LossScaleOptimizer(
                accumulating(global_clipnorm=0.1), initial_scale=2.0**10, dynamic_growth_steps=5
            )
        },
        # Keras wraps it itself.
        "float16_adam": {"optimizer": lambda: _OPTIMIZERS.Adam(0.01), "policy": "mixed_float16"},
        "eager_accumulation_sgd": {"optimizer": accumulating, "eager": True},
        "embedding_accumulation_sgd": {"optimizer": accumulating, "words": True},
        "clipnorm_sgd": {"optimizer": lambda: sgd(clipnorm=_LIMIT)},
        "clipvalue_sgd": {"optimizer": lambda: sgd(clipvalue=_LIMIT)},
        "class_Adafactor": {"optimizer": lambda: _OPTIMIZERS.Adafactor(0.01)},
        "class_Muon": {"optimizer": lambda: _OPTIMIZERS.Muon(0.01)},
    }


def train(number: int, case: dict[str, Any], strategy: Any, pause: float) -> dict[str, Any]:
    keras.utils.set_random_seed(number)
    with strategy.scope() if strategy else contextlib.nullcontext():
        keras.config.set_dtype_policy(case.get("policy", "float32"))
        model = build(case, strategy, pause)
        keras.config.set_dtype_policy("float32")
        model.compile(case["optimizer"](), "mse", run_eagerly=case.get("eager", False))
    if not strategy:
        # Where Keras 3.15 does it itself, outside of a strategy, what an optimizer starts with is
        # lost, such as that of ScheduleFreeAdamW.
        model.optimizer.build(model.trainable_variables)
    given = (words if case.get("words") else x, y)
    counts = task.Counts(strategy)
    model.fit(*given, batch_size=BATCH_SIZE, epochs=1, shuffle=False, verbose=0)
    state = model.optimizer.variables
    common = [v for v in state if "gradient_accumulator" not in v.path]
    return {
        "weights": [w.tolist() for w in model.get_weights()],
        "finite": all(bool(np.all(np.isfinite(w))) for w in model.get_weights()),
        "iterations": int(model.optimizer.iterations.numpy()),
        "scaled": isinstance(model.optimizer, _OPTIMIZERS.LossScaleOptimizer),
        "weights_sha256": tf_syncdist.variables_sha256(model.trainable_variables),
        "optimizer_sha256": tf_syncdist.variables_sha256(common),
        **counts.read(),
    }


def main() -> None:
    arguments = task.ARGUMENTS
    strategy = None if arguments["plain"] else task.sync_replicas()
    worker = strategy.worker_index if strategy else 0
    pause = arguments.get("pause_seconds", 0.0) if worker == 1 else 0.0
    results: dict[str, Any] = {}
    for number, (name, case) in enumerate(cases().items()):
        if name not in arguments["only"]:
            continue
        results[name] = train(number, case, strategy, pause)
        # A slow worker's first run of a model is a part of the test, not its start.
        if strategy:
            task.meet(strategy, f"after_{name}")
    task.write(worker, results)


main()
