"""Trains with Keras' callbacks and with some that want something else on one worker only."""

import functools
import itertools
import math
import pathlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import keras
import numpy as np
import task

import tf_syncdist

BATCH_SIZE = 16
STEPS = 6
EXAMPLES = BATCH_SIZE * STEPS

random = np.random.RandomState(2)
x = random.randn(EXAMPLES, 6).astype("float32")
y = (x[:, :2] * x[:, 2:4]).astype("float32")

strategy = task.sync_replicas()
worker = strategy.worker_index
last = worker == strategy.num_workers - 1
pause = task.ARGUMENTS.get("pause_seconds", 0.0) if last else 0.0
directory = pathlib.Path(task.ARGUMENTS["directory"])
results: dict[str, Any] = {}
Lambda = keras.callbacks.LambdaCallback


def build(steps_per_execution: int = 1, rate: float = 0.05) -> Any:
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((6,)),
                keras.layers.Dense(8, activation="tanh"),
                *([task.Pause(pause)] if task.ARGUMENTS["backup_workers"] else []),
                keras.layers.Dense(2),
            ]
        )
        model.compile(
            keras.optimizers.SGD(rate, momentum=0.9),
            "mse",
            steps_per_execution=steps_per_execution,
        )
    return model


@functools.cache
def shared(steps_per_execution: int) -> Any:
    """Returns a model whose step is traced once, for the cases that can start from any weights."""
    return build(steps_per_execution)


def fit(model: keras.Model, *callbacks: Any, epochs: int = 4, **kwargs: Any) -> dict[str, Any]:
    """Trains and returns what has to be alike."""
    before = strategy.local_report().rounds
    history = model.fit(
        kwargs.pop("x", x),
        y,
        batch_size=BATCH_SIZE,
        epochs=epochs,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
        **kwargs,
    ).history
    return {
        "runs": strategy.local_report().rounds - before,
        "epochs": len(history.get("loss", [])),
        "loss": [repr(v) for v in history.get("loss", [])],
        "rate": [repr(v) for v in history.get("learning_rate", [])],
        "stops": bool(model.stop_training),
        **task.hashes(model),
    }


def schedules() -> None:
    model = shared(1)
    rate = keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.05 / (1 + epoch))
    results["scheduler"] = fit(model, rate)
    # Nothing but an improvement by 100 counts.
    plateau = keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=100.0)
    results["plateau"] = fit(model, plateau)
    results["plateau"]["at_the_end"] = float(model.optimizer.learning_rate.numpy())


def early() -> None:
    model = shared(1)
    kept: list[str] = []
    note = Lambda(
        on_epoch_end=lambda epoch, logs: kept.append(
            tf_syncdist.variables_sha256(model.trainable_variables)
        )
    )
    stop = keras.callbacks.EarlyStopping(
        "val_loss", min_delta=100.0, patience=1, restore_best_weights=True
    )
    results["early"] = fit(model, note, stop, validation_data=(x, y))
    results["early"]["is_best"] = results["early"]["weights_sha256"] == kept[0]
    results["after_early"] = fit(model, epochs=2)


def not_a_number() -> None:
    # The inputs of one worker only.
    own = x.copy()
    if worker == 1:
        own[BATCH_SIZE * 4 :] = np.nan
    model = build()
    results["nan_data"] = fit(model, keras.callbacks.TerminateOnNaN(), x=own)


# Which worker wants to stop, if not all, when, from which call on, and steps per execution.
WISHES: dict[str, tuple[int | None, str, int, int]] = {
    "last worker, after a batch": (1, "on_train_batch_end", 5, 1),
    "all, after an epoch": (None, "on_epoch_end", 0, 1),
    "first worker, after three batches": (0, "on_train_batch_end", 5, 3),
}


def wishes() -> None:
    for name, (who, at, after, steps_per_execution) in WISHES.items():
        model = shared(steps_per_execution)
        first = after if who in (None, worker) else math.inf
        calls = itertools.count()

        def wish(
            *_: Any, logs: Any = None, model: Any = model, first: Any = first, calls: Any = calls
        ) -> None:
            if next(calls) >= first:
                model.stop_training = True

        results[name] = fit(model, Lambda(**{at: wish}), epochs=30)
        results[f"after {name}"] = fit(model, epochs=2)


def wish_by_signal() -> None:
    """Wishes to stop as a signal may: when all callbacks know of a batch, before Keras looks."""
    name, model, calls = "first worker, by a signal", shared(1), itertools.count()

    def handle(*_: Any, logs: Any = None) -> None:
        if worker == 0 and next(calls) == 5:
            model.stop_training = True

    # Keras adds this callback at the end.
    with mock.patch.object(keras.callbacks.History, "on_train_batch_end", handle):
        results[name] = fit(model, epochs=30)
    results[f"after {name}"] = fit(model, epochs=2)


def weights_by_hand() -> None:
    model = shared(1)

    def halve(epoch: int, logs: dict | None = None) -> None:
        model.layers[0].kernel.assign(model.layers[0].kernel.value * 0.5)
        model.set_weights([0.9 * w for w in model.get_weights()])

    results["by_hand"] = fit(model, Lambda(on_epoch_end=halve))


def files() -> None:
    """The chief writes, all or it alone read."""
    path = directory / "all.weights.h5"
    model = shared(1)
    callbacks: list[Any] = []
    if strategy.is_chief:
        callbacks.append(
            keras.callbacks.ModelCheckpoint(str(path), save_weights_only=True, monitor="loss")
        )
        callbacks.append(keras.callbacks.CSVLogger(str(directory / "log.csv")))
    results["checkpoint"] = fit(model, *callbacks, epochs=2)
    task.meet(strategy, "checkpoint")

    other = build()
    other.load_weights(path)
    results["loaded_by_all"] = {
        "weights_sha256": tf_syncdist.variables_sha256(other.trainable_variables)
    }
    results["after_loaded_by_all"] = fit(other, epochs=1)

    # A model that has been trained, so that its variables are common already.
    fit(other, epochs=1)
    if strategy.is_chief:
        other.load_weights(path)
        results["started_from"] = tf_syncdist.variables_sha256(other.trainable_variables)
    begun: list[str] = []
    note = Lambda(
        on_epoch_begin=lambda epoch, logs: begun.append(
            tf_syncdist.variables_sha256(other.trainable_variables)
        ),
    )
    results["loaded_by_chief"] = fit(other, note, epochs=1)
    results["loaded_by_chief"]["began_with"] = begun[0]
    # A new model.
    new = build()
    if strategy.is_chief:
        new.load_weights(path)
    results["new_loaded_by_chief"] = fit(new, epochs=1)


def whole_models() -> None:
    """The chief saves while the others train on; all continue."""
    path = directory / "whole.keras"
    model = build()
    fit(model, epochs=1)

    def save(epoch: int, logs: dict | None = None) -> None:
        if strategy.is_chief and epoch == 1:
            model.save(path)
            results["saved"] = task.hashes(model)

    results["while_saving"] = fit(model, Lambda(on_epoch_end=save), epochs=3)
    task.meet(strategy, "saved")
    with strategy.scope():
        loaded = keras.models.load_model(path)
    results["loaded"] = task.hashes(loaded)
    results["continued"] = fit(loaded, epochs=1)
    results["continued"]["iterations"] = int(loaded.optimizer.iterations.numpy())


def main() -> None:
    parts: dict[str, Callable[[], None]] = {
        "schedules": schedules,
        "early": early,
        "not_a_number": not_a_number,
        "wishes": wishes,
        "wish_by_signal": wish_by_signal,
        "weights_by_hand": weights_by_hand,
        "files": files,
        "whole_models": whole_models,
    }
    for number, (name, part) in enumerate(parts.items()):
        if name in task.ARGUMENTS["parts"]:
            keras.utils.set_random_seed(number)
            part()
    task.write(worker, results)


main()
