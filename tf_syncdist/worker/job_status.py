"""Gives worker 0 the job's exit status if no launcher compares the workers' statuses."""

import ctypes
from collections.abc import Collection, Mapping

from tf_syncdist.proto import tf_syncdist_pb2 as pb

JOB_FAILED_STATUS = 70


def failures(faults: Mapping[int, pb.Fault], needed: Collection[int]) -> list[str]:
    """Returns why a finished job has failed. Only `needed` workers can leave work undone."""
    exited = "has ended training with `sys.exit`, whose status was an error or is unknown"
    absent = "has failed, exited or been refused, and no restart has finished its script"
    exits = [worker for worker, fault in faults.items() if fault == pb.FAILING_EXIT]
    fatal = [worker for worker in faults if worker in needed or worker in exits]
    return [f"worker {worker} {exited if worker in exits else absent}" for worker in fatal]


def fail_at_exit() -> None:
    # `os._exit` would lose unflushed files. C's exit handlers run after Python has shut down.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(JOB_FAILED_STATUS), None)
