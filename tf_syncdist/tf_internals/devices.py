"""What this process computes with."""

import contextlib
import os
from collections.abc import Iterable

import tensorflow as tf

from tf_syncdist.cluster.limits import usable_cores, visible_cores

INTRAOP_THREADS = "TF_NUM_INTRAOP_THREADS"
_INTEROP_THREADS = "TF_NUM_INTEROP_THREADS"
# The device type that gets the defaults for GPUs. Tests and benchmarks without a GPU set "CPU".
ACCELERATOR = "GPU"


def keep_to_quota() -> None:
    """Lets TensorFlow cut operations for the cores that a container may use, not for all it sees.

    This holds if TensorFlow has not computed anything, and the user has not chosen a number.
    """
    cores = usable_cores()
    if cores < visible_cores():
        os.environ.setdefault(INTRAOP_THREADS, str(cores))


def operation_threads() -> int:
    """Returns how many operations TensorFlow can execute at the same time."""
    return _requested_operation_threads() or visible_cores()


def allow_concurrent_operations() -> None:
    """Gives a worker with one core a second thread, which can wait while the first one computes.

    It has no effect if the user has chosen a number, or if TensorFlow has already started.
    """
    if not _requested_operation_threads() and operation_threads() < 2:
        with contextlib.suppress(RuntimeError):
            tf.config.threading.set_inter_op_parallelism_threads(2)


def _requested_operation_threads() -> int:
    text = os.environ.get(_INTEROP_THREADS, "")
    from_environment = int(text) if text.isdecimal() else 0
    return tf.config.threading.get_inter_op_parallelism_threads() or from_environment


def cuts_operations() -> bool:
    """Returns whether TensorFlow cuts each operation over several cores."""
    asked = tf.config.threading.get_intra_op_parallelism_threads()
    told = os.environ.get(INTRAOP_THREADS, "")
    asked = asked or (int(told) if told.isdecimal() else 0)
    return (asked or visible_cores()) > 1 and not tf.config.list_logical_devices("GPU")


def are_gpus(devices: Iterable[str]) -> bool:
    return all(ACCELERATOR in device for device in devices)


def local_devices() -> list[str]:
    gpus = tf.config.list_logical_devices("GPU")
    return [d.name for d in gpus or tf.config.list_logical_devices("CPU")]
