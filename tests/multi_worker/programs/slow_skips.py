"""Resumes each case within an epoch. Worker 1 then needs several timeouts to skip its input.

Its first batches are fast. In the case "stuck", it stops among the slow ones.
"""

import contextlib
import os
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCH, BATCHES, INTERRUPT = 2, 300, 280
COUNT = BATCH * BATCHES
SLOW, SLOW_SECONDS, TIMEOUT_SECONDS = range(260, 270), 1.0, 4.0
strategy = task.sync_replicas(print_report=False, bucket_bytes=2**20, min_workers=2)


def set_timeout(seconds):
    """Only the skipping gets a short timeout, because tracing may be slow on a busy machine."""
    session = strategy._member.session
    session.config = session.config._replace(timeout_seconds=seconds)
    session.waits._timeout_seconds = seconds


class Batches(keras.utils.PyDataset):
    """Draws from the generator with which it shuffles, so a resume creates all batches again."""

    def __init__(self, case, is_slow):
        super().__init__()
        self.case, self.is_slow, self.order = case, is_slow, np.arange(COUNT, dtype="int32")

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        if self.is_slow and index in SLOW:
            time.sleep(600 if self.case == "stuck" and index == SLOW[3] else SLOW_SECONDS)
            self.is_slow = index < SLOW[-1]
        np.random.rand()
        return self.order[index * BATCH : (index + 1) * BATCH], np.zeros(BATCH, "float32")

    def on_epoch_end(self):
        np.random.shuffle(self.order)

    def generate(self):
        yield from map(self.__getitem__, range(BATCHES))


def input_of(case, is_slow):
    np.random.seed(1)
    batches = Batches(case, is_slow)
    if case.startswith("py_dataset"):
        return {"x": batches, "epochs": 2 if "limited" in case else 1}
    if case == "generator":
        return {"x": batches.generate(), "steps_per_epoch": BATCHES}
    spec = (tf.TensorSpec((BATCH,), tf.int32), tf.TensorSpec((BATCH,)))
    return {"x": tf.data.Dataset.from_generator(batches.generate, output_signature=spec)}


class Ledger(keras.Model):
    def __init__(self):
        super().__init__()
        self.uses = self.add_weight(shape=(COUNT,), initializer="zeros")

    def call(self, numbers):
        return tf.reduce_sum(tf.one_hot(tf.cast(numbers, "int32"), COUNT) * self.uses, 1)


class Interruption(Exception):
    pass


class Faults(keras.callbacks.Callback):
    def __init__(self, case, is_resumed):
        super().__init__()
        self.case, self.is_resumed = case, is_resumed

    def on_epoch_begin(self, epoch, logs=None):
        if self.is_resumed and epoch == 0:
            task.meet(strategy, f"resume {self.case}")
            set_timeout(TIMEOUT_SECONDS)

    def on_train_batch_begin(self, batch, logs=None):
        if batch == INTERRUPT and not self.is_resumed:
            raise Interruption

    def on_train_batch_end(self, batch, logs=None):
        set_timeout(task.PATIENCE["timeout_seconds"])


def train(case):
    os.environ["TF_SYNCDIST_SKIP_SECONDS"] = "2" if "limited" in case else ""
    directory = Path(task.ARGUMENTS["directory"], case)
    for is_resumed in (False, True):
        with strategy.scope():
            model = Ledger()
            model.compile(keras.optimizers.SGD(float(BATCH)), lambda _, output: -output)
        backup = tf_syncdist.callbacks.BackupAndRestore(directory, save_freq=INTERRUPT)
        data = input_of(case, is_slow=is_resumed and strategy.worker_index == 1)
        with contextlib.suppress(Interruption):
            model.fit(
                **data, shuffle=False, callbacks=[Faults(case, is_resumed), backup], verbose=0
            )
    return sorted(set(model.uses.numpy().round(3).tolist()))


task.write(strategy.worker_index, {case: train(case) for case in task.ARGUMENTS["cases"]})
