"""A short script with two `fit` calls, in which one worker fails at a chosen hook.

The argument is a `Case` of ../fault_sweep.py, as JSON. Without a launcher, this is plain Keras.
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist

CASE = json.loads(sys.argv[1])
DIRECTORY = Path(CASE["directory"])
BATCH, WIDTH, EPOCHS, PERIOD = 24, 4, 2, 3
# The first call's last batch is short, so Keras traces its step a second time.
EXAMPLES = (3 * BATCH + 12, 3 * BATCH)
IS_RESTARTED = os.environ.get("TF_SYNCDIST_RESTARTS", "0") != "0"
FAULT_MARKER, RETURNED, JOB_LOST = (DIRECTORY / name for name in ("fault", "returned", "job_lost"))

strategy = None
if "TF_CONFIG" in os.environ:
    if CASE["two_devices"]:
        cpu = tf.config.list_physical_devices("CPU")[0]
        tf.config.set_logical_device_configuration(
            cpu, [tf.config.LogicalDeviceConfiguration()] * 2
        )
    strategy = tf_syncdist.SyncReplicasStrategy(
        # Only a pause needs the detector, which a busy machine may trigger too.
        detection_seconds=1.0 if CASE["fault"] == "pause" else 20.0,
        timeout_seconds=100.0,
        propagation=tf_syncdist.propagation.PriorityPropagation(40) if CASE["defers"] else None,
    )
INDEX = strategy.worker_index if strategy else 0
IS_VICTIM = bool(strategy) and INDEX == CASE["victim"] and not FAULT_MARKER.exists()
IS_RESUMED = JOB_LOST.exists()


class Penalty(keras.layers.Layer):
    """Reads a variable and a Python number, and counts the positive values of its input."""

    def build(self, shape):
        self.beta = 0.01
        self.factor = self.add_weight(shape=(), initializer="ones", trainable=False)
        self.counts = self.add_weight(shape[1:], "zeros", trainable=False, aggregation="sum")

    def call(self, x, training=False):
        if training and not CASE["two_devices"]:
            self.counts.assign_add(keras.ops.sum(keras.ops.cast(x > 0, "float32"), axis=0))
        self.add_loss(self.beta * keras.ops.mean(x**2))
        return x * self.factor


class LargestError(keras.metrics.Metric):
    def __init__(self):
        super().__init__(name="largest")
        self.largest = self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.largest.assign(keras.ops.maximum(self.largest, keras.ops.max(abs(y_true - y_pred))))

    def result(self):
        return self.largest + 0


class WithOwnLog(keras.Sequential):
    def compute_metrics(self, x, y, y_pred, sample_weight=None):
        logs = super().compute_metrics(x, y, y_pred, sample_weight)
        return logs | {"output": keras.ops.mean(y_pred)}


class Schedule(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        penalty.factor.assign(1 + 0.1 * batch - 0.2 * self.epoch)
        # A backup holds only the Python values of the first trace.
        if CASE["fault"] != "kill_job":
            penalty.beta = 0.02 + 0.1 * batch + 0.3 * self.epoch


class Faults(keras.callbacks.Callback):
    def __init__(self, fit):
        super().__init__()
        self._fit, self._epoch = fit, 0

    def reach(self, hook, batch=0):
        point = [self._fit, self._epoch, hook, batch]
        if strategy and point == CASE["end_of_job"] and not IS_RESUMED:
            deadline = time.monotonic() + 60
            while not FAULT_MARKER.exists() and time.monotonic() < deadline:
                time.sleep(0.02)
            JOB_LOST.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if IS_VICTIM and point == CASE["point"]:
            FAULT_MARKER.write_text(str(os.getpid()))
            if CASE["fault"] != "pause":
                os.kill(os.getpid(), signal.SIGKILL)
            pid = os.getpid()
            subprocess.run(["sh", "-c", f"kill -STOP {pid}; sleep 4; kill -CONT {pid}"], check=True)
        if not strategy or not FAULT_MARKER.exists() or IS_RESUMED or hook != "batch_begin":
            return
        if IS_RESTARTED:
            RETURNED.touch()
        elif CASE["fault"] in ("restart", "pause") and INDEX != CASE["victim"]:
            # The victim should return before the script ends.
            time.sleep(0.3 if RETURNED.exists() else 0.8)

    def on_train_begin(self, logs=None):
        self.reach("train_begin")

    def on_epoch_begin(self, epoch, logs=None):
        self._epoch = epoch
        self.reach("epoch_begin")

    def on_train_batch_begin(self, batch, logs=None):
        self.reach("batch_begin", batch)

    def on_test_begin(self, logs=None):
        self.reach("test_begin")

    def on_epoch_end(self, epoch, logs=None):
        self.reach("epoch_end")

    def on_train_end(self, logs=None):
        self.reach("train_end")


class FaultsAndBatchLogs(Faults):
    """With gradient accumulation, such a hook makes the workers combine their logs in each step."""

    def on_train_batch_end(self, batch, logs=None):
        # Half of the logs are kept unread, while further steps follow.
        batch_logs[f"{self._fit} {self._epoch} {batch}"] = dict(logs) if batch % 2 else logs
        self.reach("batch_end", batch)


keras.utils.set_random_seed(0)
with (strategy or tf.distribute.get_strategy()).scope():
    penalty = Penalty()
    layers = [keras.layers.Dense(8, "tanh"), penalty, keras.layers.Dense(8), keras.layers.Dense(1)]
    kind = WithOwnLog if CASE["own_log"] else keras.Sequential
    model = kind([keras.Input((WIDTH,)), *layers])
    period = PERIOD if CASE["accumulates"] else None
    optimizer = keras.optimizers.SGD(0.05, momentum=0.5, gradient_accumulation_steps=period)
    model.compile(optimizer, "mse", metrics=["mae", LargestError()], jit_compile=CASE["xla"])

random, histories, batch_logs = np.random.default_rng(0), [], {}
for number, count in enumerate(EXAMPLES):
    x = random.normal(size=(count + BATCH, WIDTH)).astype("float32")
    y = x[:, :1] * x[:, 1:2] + x[:, 2:3]
    callbacks = [
        Schedule(),
        keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=0, min_delta=0.15),
        (FaultsAndBatchLogs if CASE["reads_logs"] else Faults)(number),
    ]
    if strategy:
        callbacks.append(tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / "backups", save_freq=2))
    history = model.fit(
        x[:count],
        y[:count],
        BATCH,
        EPOCHS,
        verbose=0,
        callbacks=callbacks,
        validation_data=(x[count:], y[count:]),
        shuffle=False,
    )
    histories.append(history.history)

# The logs of the steps that a worker skips belong to no batch.
has_all_steps = not strategy or IS_RESUMED or INDEX != CASE["victim"]
result = {
    "weights": {str(n): weight.tolist() for n, weight in enumerate(model.get_weights())},
    "rate": float(optimizer.learning_rate),
    "histories": dict(enumerate(histories)),
    "batch_logs": batch_logs if has_all_steps else {},
}
(DIRECTORY / f"result-{INDEX}.json").write_text(json.dumps(result))
