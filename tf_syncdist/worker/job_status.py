"""Gives worker 0 the job's exit status if no launcher compares the workers' statuses."""

import ctypes
from collections.abc import Collection

from tf_syncdist.control.job_state import JobState
from tf_syncdist.proto import tf_syncdist_pb2 as pb

JOB_FAILED_STATUS = 70


def failures(job: JobState, needed: Collection[int], is_cut_short: bool) -> list[str]:
    """Returns why a job that worker 0 has finished has failed; see the launcher's `verdict.py`.

    Args:
        needed: The workers that took part in the last step, or whose examples were left out.
        is_cut_short: Whether worker 0 has attempted steps after the job's end.
    """
    exited = "has ended training with `sys.exit`, whose status was an error or is unknown"
    absent = "has failed, exited or been refused, and no restart has finished its script"
    causes = {worker: absent for worker in job.faults if worker and worker in needed}
    for one in job.message.decided:
        has_ended_fit = one.kind == pb.SCRIPT_EXITS and one.about <= job.latest_fit
        has_ended_training = has_ended_fit or (one.kind == pb.JOB_ENDS and is_cut_short)
        if one.fault == pb.FAILING_EXIT or (one.fault and one.worker and has_ended_training):
            causes[one.worker] = exited
    return [f"worker {worker} {cause}" for worker, cause in causes.items()]


def must_idle(is_restarted: bool, has_launcher: bool, is_late: bool) -> bool:
    """Returns whether a refused worker waits for the job's end. At the job's start, it fails."""
    return is_restarted and is_late and not has_launcher


def fail_at_exit() -> None:
    # `os._exit` would lose unflushed files. C's exit handlers run after Python has shut down.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(JOB_FAILED_STATUS), None)
