"""Trains with input of unknown, uneven or no length, sharded in several ways, or slow to read."""

import pathlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

BATCH_SIZE = 12
FEATURES = 4

arguments = task.ARGUMENTS
strategy = task.sync_replicas()
worker = strategy.worker_index
pause = arguments["pause_seconds"] if worker == arguments["slow"] else 0.0
random = np.random.RandomState(0)
features = random.randn(600, FEATURES).astype("float32")
read: list[int] = []
LENGTHS = (5, 7)


def make(seconds: float = 0.0) -> keras.Model:
    keras.utils.set_random_seed(0)
    with strategy.scope():
        inputs = keras.Input((FEATURES,))
        model = keras.Model(inputs, keras.layers.Dense(1)(task.Pause(seconds)(inputs)))
        model.compile(keras.optimizers.Adam(0.05), "mse", metrics=["mae"])
    return model


def numbered(count: int, first: int = 0) -> tf.data.Dataset:
    """Returns examples that note, where they are read, that they are."""

    def look(index: np.int64) -> np.ndarray:
        read.append(int(index))
        return features[index]

    def load(index: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        x = tf.ensure_shape(tf.numpy_function(look, [index], tf.float32), (FEATURES,))
        return x, x[:1]

    return tf.data.Dataset.range(first, first + count).map(load)


def unknown(count: int) -> tf.data.Dataset:
    dataset = numbered(count).filter(lambda x, y: True).batch(BATCH_SIZE)
    assert int(dataset.cardinality()) == tf.data.UNKNOWN_CARDINALITY
    return dataset


class Steps(keras.callbacks.Callback):
    """Counts the batches of every epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[int] = []

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self.seen.append(0)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self.seen[-1] += 1


def fit(model: keras.Model, dataset: tf.data.Dataset, counter: type = Steps) -> dict[str, Any]:
    steps = counter()
    read.clear()
    counts = task.Counts(strategy)
    history = model.fit(dataset, epochs=3, verbose=0, shuffle=False, callbacks=[steps])
    return ended(model, counts) | {
        "seen": steps.seen,
        "history": history.history,
        "read": len(read),
        "distinct": sorted(set(read)),
    }


def ended(model: keras.Model, counts: task.Counts) -> dict[str, Any]:
    return counts.read() | task.hashes(model)


def own_shares() -> dict[str, Any]:
    """Each worker has a share of another length, in a custom loop."""
    model = make(pause)

    def share(context: tf.distribute.InputContext) -> tf.data.Dataset:
        size = context.get_per_replica_batch_size(BATCH_SIZE)
        count = LENGTHS[context.input_pipeline_id] * size
        return numbered(count, first=100 * context.input_pipeline_id).batch(size)

    dataset = strategy.distribute_datasets_from_function(share)

    def replica_step(x: tf.Tensor, y: tf.Tensor) -> tf.Tensor:
        with tf.GradientTape() as tape:
            error = tf.reduce_sum((model(x, training=True) - y) ** 2) / BATCH_SIZE
        gradients = tape.gradient(error, model.trainable_variables)
        model.optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        return error

    @tf.function
    def step(batch: tuple) -> tf.Tensor:
        return strategy.run(replica_step, args=batch)

    @tf.function
    def epoch() -> tf.Tensor:
        steps = tf.constant(0)
        for batch in dataset:
            strategy.run(replica_step, args=batch)
            steps += 1
        return steps

    counts = task.Counts(strategy)
    seen = []
    for _ in range(3):
        seen.append(0)
        for batch in dataset:
            step(batch)
            seen[-1] += 1
    result = ended(model, counts) | {"seen": seen}
    result["looped"] = int(epoch())
    result["looped_rounds"] = counts.read()["rounds"] - result["rounds"]
    return result | task.hashes(model)


def files() -> tf.data.Dataset:
    directory = pathlib.Path(arguments["directory"])
    paths = []
    for number in range(6):
        path = directory / f"part-{number}.txt"
        if worker == 0:
            lines = "".join(f"{number * 100 + i}\n" for i in range(20 + 4 * number))
            path.write_text(lines)
        paths.append(str(path))
    task.meet(strategy, "files")

    def load(line: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        def look(number: np.int64) -> np.ndarray:
            read.append(int(number))
            return features[number]

        number = tf.strings.to_number(line, tf.int64)
        x = tf.ensure_shape(tf.numpy_function(look, [number], tf.float32), (FEATURES,))
        return x, x[:1]

    return tf.data.TextLineDataset(paths).map(load).batch(BATCH_SIZE, drop_remainder=False)


def with_policy(dataset: tf.data.Dataset, name: str) -> tf.data.Dataset:
    options = tf.data.Options()
    policy = getattr(tf.data.experimental.AutoShardPolicy, name)
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)


class AnnouncedSteps(Steps):
    """Creates a file for each step that worker 0 completes."""

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        super().on_train_batch_end(batch, logs)
        if not worker:
            pathlib.Path(arguments["directory"], f"step-{sum(self.seen)}").touch()


def wait_for_steps(count: int) -> None:
    """Waits until worker 0 has completed so many steps, or all."""
    deadline = time.monotonic() + 100
    while not pathlib.Path(arguments["directory"], f"step-{min(count, 60)}").exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"worker 0 has not completed {count} steps within 100 s")
        time.sleep(0.02)


def slow_to_read() -> tf.data.Dataset:
    def batches() -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for number in range(20):
            if worker == arguments["slow"]:
                time.sleep(arguments["read_seconds"])
                # The first batches of a pass come before all have begun it.
                if arguments["read_seconds"] and number > 2:
                    wait_for_steps(6 * len(read))
            read.append(number)
            rows = features[number * BATCH_SIZE : (number + 1) * BATCH_SIZE]
            yield rows, rows[:, :1]

    spec = (
        tf.TensorSpec((None, FEATURES), tf.float32),
        tf.TensorSpec((None, 1), tf.float32),
    )
    dataset = tf.data.Dataset.from_generator(batches, output_signature=spec)
    return dataset.apply(tf.data.experimental.assert_cardinality(20))


def main() -> None:
    known = numbered(120).batch(BATCH_SIZE)
    unshared = numbered(60, first=60 * worker).filter(lambda x, y: True).batch(BATCH_SIZE)
    cases: dict[str, Callable[[], dict[str, Any]]] = {
        "unknown": lambda: fit(make(pause), unknown(100)),
        "own_shares": own_shares,
        "files": lambda: fit(make(pause), with_policy(files(), "FILE")),
        "cached": lambda: fit(make(pause), known.cache()),
        "off": lambda: fit(make(pause), with_policy(unshared, "OFF")),
        "slow_to_read": lambda: fit(make(), slow_to_read(), AnnouncedSteps),
    }
    task.write(worker, {name: cases[name]() for name in arguments["only"]})


main()
