"""Trains on input that makes whole batches: as it is, then with each worker making its own."""

import time
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCHES, BATCH_SIZE = 60, 4

made: list[int] = []
seen: list[int] = []


class Batches(keras.utils.PyDataset):
    """Takes much longer for a batch than a step does, even on a busy machine."""

    def __len__(self) -> int:
        return BATCHES

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        made.append(index)
        time.sleep(0.1)
        x = np.arange(BATCH_SIZE, dtype="float32")[:, None] + index * BATCH_SIZE
        return x, np.zeros_like(x)


def mix(x: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    def note(x: np.ndarray) -> np.ndarray:
        made.append(int(x[0, 0]) // BATCH_SIZE)
        return x[::-1]

    mixed = tf.ensure_shape(tf.numpy_function(note, [x], x.dtype, stateful=False), (None, 1))
    return mixed, tf.zeros_like(mixed)


def mapped() -> tf.data.Dataset:
    x = np.arange(BATCHES * BATCH_SIZE, dtype="float32")[:, None]
    return tf.data.Dataset.from_tensor_slices(x).batch(BATCH_SIZE).map(mix, 1)


class Notes(keras.layers.Layer):
    """Passes its input through and notes it in training."""

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        def note(x: np.ndarray) -> np.int64:
            seen.extend(int(i) for i in x[:, 0])
            return np.int64(0)

        if not training:
            return inputs
        with tf.control_dependencies([tf.numpy_function(note, [inputs], tf.int64)]):
            return tf.identity(inputs)


def trained(strategy: tf_syncdist.SyncReplicasStrategy, data: Any, epochs: int) -> dict[str, Any]:
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), Notes(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(1e-7), "mse")
    made.clear()
    seen.clear()
    model.fit(data, epochs=epochs, verbose=0)
    return {"made": sorted(made), "seen": sorted(seen)}


def main() -> None:
    strategy = tf_syncdist.SyncReplicasStrategy(**task.patience())
    results = {"as_it_is": trained(strategy, Batches(), epochs=2)}
    strategy = tf_syncdist.SyncReplicasStrategy(whole_batches=True, **task.patience())
    results["py_dataset"] = trained(strategy, Batches(), epochs=1)
    results["mapped"] = trained(strategy, mapped(), epochs=1)
    task.write(strategy.worker_index, results)


main()
