"""The fingerprint of the column order must not move a dataset to another device."""

import json
import subprocess
import sys

import pytest

from ...multi_worker.harness import environment

# Logical devices must be configured before TensorFlow starts, hence a process of its own. The
# second CPU stands for the GPU, on which eager operations run by default.
_PROGRAM = """
import json
import numpy as np
import tensorflow as tf
from tensorflow.python.framework import op_callbacks
from tf_syncdist.keras_hooks.script_checks import column_order

(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
table = np.random.default_rng(0).random((1000, 5), "float32")
with tf.device("/CPU:0"):
    data = tf.data.Dataset.from_tensor_slices(table).batch(8)
devices = []

def record(op_type, inputs, attrs, outputs, *_, **__):
    if any(tuple(tensor.shape) == table.shape for tensor in inputs):
        devices.extend(tensor.device[-5:] for tensor in outputs)

op_callbacks.add_op_callback(record)
with tf.device("/CPU:1"):
    found = column_order.fingerprint(data)
print(json.dumps([devices, found, column_order.fingerprint(table)]))
"""


@pytest.mark.timeout(200)
def test_rows_are_sampled_on_the_device_that_holds_them() -> None:
    command = [sys.executable, "-c", _PROGRAM]
    output = subprocess.check_output(command, env=environment(), timeout=150)
    devices, of_dataset, of_array = json.loads(output.splitlines()[-1])
    assert devices == ["CPU:0"]
    assert of_dataset == of_array != []
