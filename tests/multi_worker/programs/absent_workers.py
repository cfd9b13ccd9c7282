"""Trains a model whose weights count the uses of each example. Worker 1 is slow.

Worker 2 is killed during the case "records", so the later cases start without it.
"""

import os
import signal
import time
from pathlib import Path

import beside_plain
import keras
import numpy as np
import task
import tensorflow as tf
from beside_plain import STRATEGY

import tf_syncdist

FILES, RECORDS, BATCH = 24, 12, 12
COUNT = FILES * RECORDS
WORKER, DIRECTORY = STRATEGY.worker_index, Path(task.ARGUMENTS["directory"])
decoded, computed, slow = [], [], [1]


class Interruption(Exception):
    pass


def decode(numbers):
    def note(values):
        decoded.extend(np.ravel(values).tolist())
        return values

    return tf.ensure_shape(tf.numpy_function(note, [numbers], tf.int64, False), numbers.shape)


def compute(numbers):
    computed.append(len(numbers))
    time.sleep((0.03 if WORKER in slow else 0.003) * len(numbers))
    return numbers


class Counter(keras.Model):
    def __init__(self):
        super().__init__()
        self.uses = self.add_weight(shape=(COUNT,), initializer="zeros")

    def call(self, numbers, training=False):
        numbers = tf.cast(numbers, "int32")
        if training:
            numbers = tf.reshape(tf.numpy_function(compute, [numbers], tf.int32, False), [-1])
        return tf.reduce_sum(tf.one_hot(numbers, COUNT) * self.uses, 1, keepdims=True)


def new_model():
    with STRATEGY.scope():
        model = Counter()
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError(reduction="sum"))
    return model


def train(model, *data, after_step=lambda step: None, callbacks=(), **options):
    """Returns the uses of each example after each step."""
    uses = []

    def on_step(batch, logs):
        uses.append(model.uses.numpy().tolist())
        after_step(len(uses))

    watch = keras.callbacks.LambdaCallback(on_train_batch_end=on_step)
    decoded.clear()
    computed.clear()
    model.fit(*data, callbacks=[*callbacks, watch], shuffle=False, verbose=0, **options)
    return {"uses": uses, "decoded": len(decoded), "computed": sum(computed)}


def labelled(numbers):
    return numbers, tf.fill([*tf.unstack(tf.shape(numbers)), 1], 1e6)


def record_files():
    folder = DIRECTORY / "records"
    if WORKER == 0 and not folder.exists():
        folder.mkdir()
        for file in range(FILES):
            with tf.io.TFRecordWriter(f"{folder}/{file:02}") as writer:
                for number in range(RECORDS * file, RECORDS * (file + 1)):
                    writer.write(f"{number:03}")
    STRATEGY.barrier()
    texts = tf.data.Dataset.list_files(f"{folder}/*", seed=1).interleave(tf.data.TFRecordDataset, 4)
    numbers = texts.shuffle(50, 1).map(lambda text: decode(tf.strings.to_number(text, tf.int64)))
    return numbers.ignore_errors().map(labelled).batch(BATCH)


def resumed():
    """The first `fit` fails after its shares have changed, and the second one resumes its pass."""

    def interrupt(step):
        if step == 16:
            raise Interruption

    def attempt(**options):
        backup = tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / "backups", save_freq=7)
        return train(new_model(), record_files(), callbacks=[backup], **options)

    try:
        attempt(after_step=interrupt)
    except Interruption:
        return attempt()


def records():
    def kill(step):
        if WORKER == 2 and step == 5:
            os.kill(os.getpid(), signal.SIGKILL)

    return train(new_model(), record_files(), epochs=2, after_step=kill)


def cached():
    numbers = tf.data.Dataset.range(96).shuffle(96, 1).map(decode).cache()
    return train(new_model(), numbers.shuffle(96).map(labelled).batch(BATCH), epochs=2)


class Batches(keras.utils.PyDataset):
    num_batches = 8

    def __getitem__(self, index):
        return np.arange(BATCH * index, BATCH * (index + 1)), np.full((BATCH, 1), 1e6)


def regularized():
    """Trains the same model in the job and in plain Keras."""
    x, found = np.random.default_rng(0).normal(size=(2 * BATCH, 3)), {}
    for name, strategy in (("job", STRATEGY), ("plain", tf.distribute.OneDeviceStrategy("/cpu:0"))):
        with strategy.scope():
            hidden = keras.layers.Dense(4, "tanh", False, "ones", kernel_regularizer="l2")
            normalization = keras.layers.BatchNormalization(synchronized=name == "job")
            last = keras.layers.Dense(1, kernel_initializer="ones")
            model = keras.Sequential([keras.Input((3,)), hidden, normalization, last])
            model.compile(keras.optimizers.SGD(0.1), "mse")
        found[name] = beside_plain.fit(model, x, x[:, :1], batch_size=BATCH)
    return found


def endless():
    """Worker 0 is now the slow one, but the parts of this input cannot change."""
    slow[0] = 0
    numbers = tf.data.Dataset.range(96).map(decode).cache().repeat()
    return train(new_model(), numbers.map(labelled).batch(BATCH), steps_per_epoch=44)


CASES = {
    "endless": endless,
    "py_dataset": lambda: train(new_model(), Batches()),
    "arrays": lambda: train(new_model(), np.arange(96), np.full((96, 1), 1e6), batch_size=BATCH),
}
beside_plain.main(CASES | {case.__name__: case for case in (resumed, records, cached, regularized)})
