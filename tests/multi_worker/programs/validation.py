"""Validates in `fit` with data and models of every kind; notes metrics, and what was computed."""

import contextlib
import functools
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

EPOCHS, BATCH_SIZE, FEATURES = 2, 8, 3
# 11 batches, the last one of which has a single row.
ROWS = 81
PLAIN, DEVICES = task.ARGUMENTS.get("plain"), task.ARGUMENTS.get("devices", 1)
(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * DEVICES)
KIND = getattr(tf_syncdist, task.ARGUMENTS.get("strategy", "SyncReplicasStrategy"))
SETTINGS = task.patience() | task.ARGUMENTS.get("options", {})
if KIND is tf_syncdist.ModelAveragingStrategy:
    del SETTINGS["bucket_bytes"]
strategy = None if PLAIN else KIND(**SETTINGS)

random = np.random.RandomState(5)
train = random.randn(16, FEATURES).astype("float32"), np.zeros((16, 2), "float32")
x = random.randn(ROWS, FEATURES).astype("float32")
y = (x[:, :2] + random.randn(ROWS, 2) > 0).astype("float32")
weights = random.uniform(0.5, 1.5, ROWS).astype("float32")
computed = [0]


class Counts(keras.layers.Layer):
    """Counts the batches that are evaluated."""

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        def count(_: np.ndarray) -> np.int64:
            computed[0] += 1
            return np.int64(0)

        if training or isinstance(inputs, keras.KerasTensor):
            return inputs
        with tf.control_dependencies([tf.numpy_function(count, [tf.shape(inputs)], tf.int64)]):
            return tf.identity(inputs)


class State(keras.metrics.Metric):
    """A metric of one state; `update` returns the new one, given the old one and the labels."""

    def __init__(self, name: str, update: Callable, initial: float = 0.0) -> None:
        super().__init__(name=name)
        self.update = update
        start = keras.initializers.Constant(initial)
        self.state = self.add_variable((), start, name="state")
        self.initial = initial

    def update_state(self, y_true: Any, y_pred: Any, sample_weight: Any = None) -> None:
        self.state.assign(self.update(self.state.value, tf.cast(y_pred, tf.float32)))

    def result(self) -> Any:
        return self.state

    def reset_state(self) -> None:
        self.state.assign(self.initial)


class OwnStep(keras.Sequential):
    """Has a test step of its own, which may return more than metrics."""

    more: dict[str, Callable] = {}

    def test_step(self, data: Any) -> dict[str, Any]:
        inputs, labels = data
        made = self(inputs, training=False)
        self.compute_loss(inputs, labels, made)
        for metric in self.metrics:
            if metric.name == "loss":
                metric.update_state(tf.reduce_max(tf.abs(made - labels)))
            else:
                metric.update_state(labels, made)
        return self.get_metrics_result() | {k: fn(made) for k, fn in self.more.items()}


class Batches(keras.utils.PyDataset):
    @property
    def num_batches(self) -> int:
        return -(-ROWS // BATCH_SIZE)

    def __getitem__(self, index: int) -> tuple:
        rows = slice(index * BATCH_SIZE, (index + 1) * BATCH_SIZE)
        return x[rows], y[rows]


def generator() -> Iterator[tuple]:
    # Which batches Keras takes in an epoch depends on how far it has read ahead in the one before.
    while True:
        yield Batches()[0]


def dice(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    return 1 - 2 * tf.reduce_sum(true * made) / tf.reduce_sum(true + made)


def dataset(*arrays: np.ndarray) -> tf.data.Dataset:
    return tf.data.Dataset.from_tensor_slices(arrays or (x, y)).batch(BATCH_SIZE)


@functools.cache
def compiled(
    *metrics: Any, kind: type = keras.Sequential, loss: Any = "binary_crossentropy", **options: Any
) -> keras.Model:
    """Returns a model that does not learn, so that cases can share it and its traced steps."""
    with strategy.scope() if strategy else contextlib.nullcontext():
        dense = keras.layers.Dense(2, "sigmoid", kernel_initializer="ones")
        model = kind([keras.Input((FEATURES,)), Counts(), dense])
        model.compile(keras.optimizers.SGD(0.0), loss, metrics=["mae", *metrics], **options)
    return model


def fit(
    data: Any = None,
    model: keras.Model | None = None,
    again: Callable[[Any], None] | None = None,
    **options: Any,
) -> dict[str, Any]:
    """Returns the validation logs of a `fit`, and how many batches this worker has computed."""
    model = model or compiled()
    validation = dataset() if data is None else data or None
    # Datasets are the default, because Keras traces a new input pipeline for each call with arrays.
    options = {"x": dataset(*train), "shuffle": False, "validation_data": validation} | options
    batches, logs = [], []
    for _ in range(2 if again else 1):
        before = computed[0]
        fitted = model.fit(epochs=EPOCHS, verbose=0, **options)
        batches.append(computed[0] - before)
        logs.append(
            {k: np.ravel(v).tolist() for k, v in fitted.history.items() if k.startswith("val_")}
        )
        if again:
            again(model)
    return {"logs": logs, "batches": batches}


def every_metric() -> list[Any]:
    found = [keras.metrics.AUC(), keras.metrics.Precision(), keras.metrics.F1Score(threshold=0.5)]
    found += [keras.metrics.R2Score(), keras.metrics.RootMeanSquaredError(), "binary_accuracy"]
    return [*found, State("from_one", lambda old, made: old + tf.reduce_sum(made), 1.0)]


class Doubles(keras.callbacks.Callback):
    """Lets worker 0 validate with other weights than it trains."""

    def on_test_begin(self, logs: dict | None = None) -> None:
        self.before = self.model.get_weights()
        self.model.set_weights([2 * w for w in self.before])

    def on_test_end(self, logs: dict | None = None) -> None:
        self.model.set_weights(self.before)


class Dies(keras.callbacks.Callback):
    """Kills worker 1 in the first validation, once it has been assigned its batches."""

    def on_test_begin(self, logs: dict | None = None) -> None:
        if strategy and strategy.worker_index == 1:
            os.kill(os.getpid(), signal.SIGKILL)


class ComesLate(keras.callbacks.Callback):
    """Lets worker 2 come to the first validation when the others have gone on from it."""

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self.epoch = epoch

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if strategy and strategy.worker_index == 2 and (self.epoch, batch) == (0, 1):
            task.fall_behind(strategy, 1)


def evaluate_on_chief(model: Any) -> None:
    """Draws another order of a dataset on one worker."""
    if strategy and strategy.is_chief:
        model.evaluate(SHUFFLED, verbose=0)


def largest(old: Any, made: tf.Tensor) -> tf.Tensor:
    return tf.maximum(old, tf.reduce_max(made))


def shuffled(seed: int | None = None) -> tf.data.Dataset:
    # All workers would adopt the chief's seed of a shuffle that reshuffles.
    return dataset().unbatch().shuffle(ROWS, seed, seed is None).batch(BATCH_SIZE)


SUM = keras.losses.MeanSquaredError(reduction="sum")
SHUFFLED = shuffled()
ON_ARRAYS = {"x": train[0], "y": train[1], "batch_size": BATCH_SIZE}
CASES: dict[str, Callable[[], Any]] = {
    "arrays": lambda: fit(
        (x, y, weights), compiled(*every_metric(), loss=SUM, weighted_metrics=("mse",)), **ON_ARRAYS
    ),
    "split": lambda: fit(data=(), validation_split=0.5, **ON_ARRAYS),
    "dataset": lambda: fit(dataset()),
    "unknown_length": lambda: fit(dataset().filter(lambda *_: True)),
    "endless": lambda: fit(dataset().repeat(), validation_steps=7),
    "fewer_steps": lambda: fit(dataset(), validation_steps=5, validation_freq=2),
    "py_dataset": lambda: fit(Batches()),
    "py_dataset_of_threads": lambda: fit(Batches(workers=2)),
    "generator": lambda: fit(generator(), validation_steps=5),
    "several_steps": lambda: fit(dataset(), compiled(steps_per_execution=4)),
    "steps_rounded_up": lambda: fit(dataset(), compiled(steps_per_execution=4), validation_steps=5),
    "batch_callback": lambda: fit(
        callbacks=[keras.callbacks.LambdaCallback(on_test_batch_end=lambda batch, logs: None)]
    ),
    "eager": lambda: fit(dataset(), compiled(run_eagerly=True)),
    "dice": lambda: fit(model=compiled(loss=dice)),
    "own_step": lambda: fit(model=compiled(State("top", largest, -9.0), kind=OwnStep)),
    "own_logs": lambda: fit(
        dataset().take(3),
        compiled(kind=type("Logs", (OwnStep,), {"more": {"last": tf.reduce_sum}})),
    ),
    "moving": lambda: fit(
        dataset().take(3),
        compiled(State("moving", lambda old, made: old * 0.5 + tf.reduce_mean(made))),
    ),
    "shuffled": lambda: fit(SHUFFLED, again=evaluate_on_chief),
    "other_seeds": lambda: fit(shuffled(seed=strategy.worker_index if strategy else 0)),
    "doubled": lambda: fit(callbacks=[Doubles()] if strategy and strategy.is_chief else []),
    "on_chief": lambda: fit(None if not strategy or strategy.is_chief else ()),
    "dies": lambda: fit((x, y), callbacks=[Dies()], **ON_ARRAYS),
    "late": lambda: fit(callbacks=[ComesLate()]),
}


def main() -> None:
    results = {case: CASES[case]() for case in task.ARGUMENTS["cases"]}
    task.write(strategy.worker_index if strategy else 0, results)


main()
