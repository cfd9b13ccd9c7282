"""Worker 2 is late for every step. Each example has a weight that counts its uses."""

import contextlib
import io
import time

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

COUNT = 30
X, Y = np.eye(COUNT, dtype="float32"), np.full((COUNT, 1), 1e6, "float32")
POLICY = tf_syncdist.cutoff.BackupWorkers(1)
if task.ARGUMENTS.get("deadline"):
    POLICY = tf_syncdist.cutoff.Deadline(0.01)
strategy = tf_syncdist.SyncReplicasStrategy(cutoff=POLICY, **task.patience())


def fall_behind(batch, logs):
    """Waits for the others' step. After the end of an input of unknown length, there is none."""
    if strategy.worker_index == 2 and len(USES) > 1:
        deadline = time.monotonic() + 2
        while (
            strategy.report().rounds <= strategy.local_report().rounds
            and time.monotonic() < deadline
        ):
            time.sleep(0.01)


USES = []


def examples_of_updates(*data, calls=1, **options):
    with strategy.scope():
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((COUNT,)), layer])
        model.compile("sgd", "mae")
    USES[:] = [np.zeros(COUNT)]
    watch = keras.callbacks.LambdaCallback(
        on_train_batch_begin=fall_behind,
        on_train_batch_end=lambda batch, logs: USES.append(layer.get_weights()[0].ravel()),
    )
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        for _ in range(calls):
            model.fit(*data, shuffle=False, verbose=0, callbacks=[watch], **options)
    task.meet(strategy, f"after {strategy.local_report().rounds}")
    updates = [np.flatnonzero(change).tolist() for change in np.diff(USES, axis=0)]
    return {"updates": updates, "messages": messages.getvalue()}


rows = tf.data.Dataset.from_tensor_slices((X, Y))
own = tf.data.Options()
own.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
CASES = {
    "arrays": lambda: examples_of_updates(X, Y, batch_size=10, epochs=3),
    "cached": lambda: examples_of_updates(
        rows.shuffle(COUNT).cache().map(lambda *e: e).batch(10), epochs=3
    ),
    "calls": lambda: examples_of_updates(rows.batch(10), calls=3),
    "repeated": lambda: examples_of_updates(rows.repeat().batch(10), steps_per_epoch=30),
    "unknown": lambda: examples_of_updates(rows.filter(lambda *_: True).batch(6), epochs=3),
    "one_batch": lambda: examples_of_updates(X, Y, batch_size=COUNT),
    "own": lambda: examples_of_updates(
        rows.shard(3, strategy.worker_index).batch(2).repeat().with_options(own), steps_per_epoch=40
    ),
}
task.write(strategy.worker_index, {name: CASES[name]() for name in task.ARGUMENTS["cases"]})
