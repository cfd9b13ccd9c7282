"""Exits while the input pipeline of an iterator is still preparing a batch."""

import os
import subprocess
import sys
import threading
import time

import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.tf_internals.datasets.lifetime import LocalInput

(cpu,) = tf.config.list_physical_devices("CPU")
devices = [tf.config.LogicalDeviceConfiguration()] * task.ARGUMENTS["devices"]
tf.config.set_logical_device_configuration(cpu, devices)
strategy = tf_syncdist.SyncReplicasStrategy()
is_busy = threading.Event()


class SlowShutdown:
    """Makes Python's shutdown outlast the batch, as a large program does."""

    def __del__(self, sleep=time.sleep):
        sleep(2)


def path_of(rows):
    if rows[0] != 2:
        return os.devnull
    is_busy.set()
    return "pipe"


def load(rows):
    # Opening the pipe blocks inside TensorFlow, where nothing can cancel it.
    content = tf.io.read_file(tf.numpy_function(path_of, [rows], tf.string))
    return rows + tf.cast(tf.strings.length(content), tf.int64)


os.mkfifo("pipe")
data = tf.data.Dataset.range(4).batch(2).map(load)
iterator = iter(LocalInput(strategy.extended.read_alone(data.prefetch(1))))
next(iterator)
assert is_busy.wait(60)
task.write(0, {"finished": True})
subprocess.Popen(["timeout", "10", "sh", "-c", "sleep 1.5; : > pipe"])
sys.modules["slow_shutdown"] = SlowShutdown()
if task.ARGUMENTS["dropped"]:
    del iterator
