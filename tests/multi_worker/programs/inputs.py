"""Trains and notes which examples this worker was given in which run."""

import os
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import keras
import numpy as np
import scipy.sparse
import task
import tensorflow as tf

import tf_syncdist

EXAMPLES = 50
BATCH_SIZE = 8

seen: list[list[int]] = []


class Notes(keras.layers.Layer):
    """Passes its input through and notes it in training."""

    def call(self, inputs: Any, training: bool = False) -> tf.Tensor:
        if isinstance(inputs, tf.SparseTensor):
            inputs = tf.ensure_shape(tf.sparse.to_dense(inputs), (None, 1))
        if not training:
            return inputs
        with tf.control_dependencies([tf.numpy_function(_note, [inputs], tf.float32)]):
            return tf.identity(inputs)


class Batches(keras.utils.PyDataset):
    """Batches that take their time, read by threads."""

    def __init__(self, x: np.ndarray, workers: int = 2) -> None:
        super().__init__(workers)
        self._x = x

    def __len__(self) -> int:
        return -(-EXAMPLES // BATCH_SIZE)

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        time.sleep(0.005)
        part = self._x[index * BATCH_SIZE : (index + 1) * BATCH_SIZE]
        return part, np.zeros_like(part)


def _note(inputs: np.ndarray) -> np.float32:
    seen.append([int(i) for i in inputs[:, 0]])
    return np.float32(0)


class Shuffled(keras.utils.PyDataset):
    """Shuffles its examples with NumPy before each epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.order = np.arange(EXAMPLES, dtype="float32")[:, None]
        self.on_epoch_end()

    def __len__(self) -> int:
        return -(-EXAMPLES // BATCH_SIZE)

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        x = self.order[index * BATCH_SIZE : (index + 1) * BATCH_SIZE]
        return x, np.zeros_like(x)

    def on_epoch_end(self) -> None:
        np.random.shuffle(self.order)


def generated(*arrays: np.ndarray) -> Iterator[tuple[np.ndarray, ...]]:
    for start in range(0, EXAMPLES, BATCH_SIZE):
        yield tuple(array[start : start + BATCH_SIZE] for array in arrays)


def late(i: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns an example, every fourth of them later than those that follow."""
    i = tf.numpy_function(lambda i: time.sleep(0.01 * (i % 4 == 0)) or i, [i], tf.int64)
    x = tf.cast(tf.reshape(i, (1,)), tf.float32)
    return x, x


def files() -> tf.data.Dataset:
    """Returns examples that Keras finds in a folder, and shuffles with a seed from NumPy."""
    root = Path(f"texts-{os.getpid()}")
    for number in range(EXAMPLES):
        path = root / str(number % 2) / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(number))
    texts = keras.utils.text_dataset_from_directory(root, batch_size=BATCH_SIZE, verbose=False)
    return texts.map(lambda x, y: (tf.strings.to_number(x)[:, None], y))


def main() -> None:
    # As most programs do: without a seed, and before there is a strategy.
    numbers = tf.data.Dataset.range(EXAMPLES).map(lambda i: tf.cast([i], tf.float32))
    early = numbers.shuffle(EXAMPLES).map(lambda i: (i, i)).batch(BATCH_SIZE)
    split = random.sample(range(EXAMPLES), EXAMPLES)
    from_directory = files()
    strategy = tf_syncdist.SyncReplicasStrategy(**task.patience())
    x = np.arange(EXAMPLES, dtype="float32")[:, None]
    y = np.zeros_like(x)
    with strategy.scope():
        model = keras.Sequential([Notes(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(1e-6), "mse")
    examples = tf.data.Dataset.from_tensor_slices((x, y))

    def given(*args: object, **kwargs: object) -> list[list[int]]:
        seen.clear()
        model.fit(*args, verbose=0, **kwargs)
        return list(seen)

    endless = examples.repeat().batch(BATCH_SIZE)
    unknown = examples.filter(lambda a, b: a[0] < 37).batch(BATCH_SIZE)
    options = tf.data.Options()
    options.deterministic = False
    read = tf.data.Dataset.range(EXAMPLES).with_options(options)
    any_order = read.map(late, num_parallel_calls=4).shuffle(EXAMPLES).batch(BATCH_SIZE)
    results = {
        "arrays": given(x, y, batch_size=BATCH_SIZE, epochs=2),
        "sparse": given(scipy.sparse.csr_matrix(x), y, batch_size=BATCH_SIZE, epochs=2),
        "threads": given(Batches(x), epochs=2),
        "any_order": given(any_order, epochs=2),
        "short_epochs": given(Batches(x, workers=1), epochs=3, steps_per_epoch=3),
        "in_order": given(generated(x, y)),
        "endless": given(endless, shuffle=False, epochs=2, steps_per_epoch=5),
        "unknown": given(unknown, shuffle=False),
        "early": given(early, epochs=2),
        "split": given(np.array(split, "float32")[:, None], y, batch_size=BATCH_SIZE, epochs=2),
        "py_dataset": given(Shuffled(), epochs=2),
        "directory": given(from_directory, epochs=2),
        "tiny": given(x[:3], y[:3], batch_size=BATCH_SIZE, shuffle=False),
        "rounds": strategy.local_report().rounds,
    }
    task.write(strategy.worker_index, results)


main()
