"""Makes this process behave as on a host with GPUs, for which logical CPU devices stand."""

import tensorflow as tf

from tf_syncdist.tf_internals import devices


def pretend(count=2):
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(
        cpu, [tf.config.LogicalDeviceConfiguration()] * count
    )
    # A program that configures its own devices would undo this.
    tf.config.set_logical_device_configuration = lambda *_: None
    devices.ACCELERATOR = "CPU"
