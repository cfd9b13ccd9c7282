"""Trains on batches that the workers do not divide, or computes the references."""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

EXAMPLES = 26

random = np.random.default_rng(0)
x = random.normal(size=(EXAMPLES, 4)).astype("float32")
y = random.integers(0, 3, EXAMPLES)


def prepare(index: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    return tf.gather(x, index), tf.gather(y, index)


def mapped(size: int, **options: Any) -> tf.data.Dataset:
    return tf.data.Dataset.range(EXAMPLES).map(prepare).batch(size, **options)


def batches(size: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    for start in range(0, EXAMPLES, size):
        yield x[start : start + size], y[start : start + size]


def twice(size: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    yield from batches(size)
    yield from batches(size)


def fit(*data: Any, **how: Any) -> Callable[[keras.Model], Any]:
    return lambda model: model.fit(*data, verbose=0, epochs=2, **how)


def by_batches(model: keras.Model) -> None:
    for batch in twice(5):
        model.train_on_batch(*batch)


class Case(NamedTuple):
    """How a model is trained for two epochs, in batches of so many examples."""

    train: Callable[[keras.Model], Any]
    size: int
    options: dict[str, Any] = {}


CASES = {
    "arrays": Case(fit(x, y, batch_size=7, shuffle=False), 7),
    "default_size": Case(fit(x, y, shuffle=False), 32),
    "fewer_than_workers": Case(fit(x, y, batch_size=2, shuffle=False), 2),
    "mapped_whole": Case(fit(mapped(13, drop_remainder=True)), 13),
    "last_of_one": Case(fit(mapped(5)), 5),
    "accumulated": Case(fit(mapped(7)), 7, {"gradient_accumulation_steps": 2}),
    "several_steps": Case(fit(mapped(7)), 7, {"steps_per_execution": 3}),
    "generator": Case(lambda model: model.fit(twice(7), verbose=0), 7),
    "train_on_batch": Case(by_batches, 5),
}


def made(steps_per_execution: int = 1, **options: Any) -> keras.Model:
    keras.utils.set_random_seed(1)
    layers = [keras.Input((4,)), keras.layers.Dense(8, "tanh", kernel_regularizer="l2")]
    model = keras.Sequential([*layers, keras.layers.Dense(3)])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    optimizer = keras.optimizers.SGD(0.3, momentum=0.5, **options)
    how = {"metrics": ["accuracy"], "steps_per_execution": steps_per_execution}
    model.compile(optimizer, loss, **how)
    return model


@functools.cache
def model_and_initial_state(**options: Any) -> tuple[keras.Model, list]:
    model = made(**options)
    model.optimizer.build(model.trainable_variables)
    variables = [*model.variables, *model.optimizer.variables]
    return model, [(variable, variable.numpy()) for variable in variables]


def untrained(**options: Any) -> keras.Model:
    """Returns a model in its initial state. Cases with the same options share its traces."""
    model, state = model_and_initial_state(**options)
    for variable, value in state:
        variable.assign(value)
    return model


def weights_of(model: keras.Model) -> list[float]:
    return np.concatenate([w.reshape(-1) for w in model.get_weights()]).astype(float).tolist()


@functools.cache
def as_one_process(size: int, accumulation_steps: int | None) -> dict[str, Any]:
    """Trains in plain Keras, without tf.data, and returns what `fit` would show."""
    model = untrained(gradient_accumulation_steps=accumulation_steps)
    found = []
    for batch in twice(size):
        # Older versions of Keras return means over all batches so far.
        model.reset_metrics()
        found.append((len(batch[0]), *model.train_on_batch(*batch)))
    epochs = np.array(found).reshape(2, -1, 3)
    means = [np.average(epoch[:, 1:], axis=0, weights=epoch[:, 0]).tolist() for epoch in epochs]
    return {"expected": weights_of(model), "means": means}


def main() -> None:
    if task.ARGUMENTS.get("plain"):
        references = {
            name: as_one_process(case.size, case.options.get("gradient_accumulation_steps"))
            for name, case in CASES.items()
        }
        task.write(0, references)
        return
    strategy = tf_syncdist.SyncReplicasStrategy(**task.patience())
    results = {}
    for name, case in CASES.items():
        with strategy.scope():
            model = untrained(**case.options)
        history = case.train(model)
        logs = history.history if history else {}
        shown = [logs.get("loss"), logs.get("accuracy")]
        results[name] = {"weights": weights_of(model), "shown": shown}
        results[name]["counted"] = strategy.report().examples[-1].total
    task.write(strategy.worker_index, results)


main()
