"""Tells from the job's latest epoch which `fit` calls it has begun and left. No I/O or locks.

Calls are numbered in the order of their start. A callback may call `fit` itself, so a lower number
does not mean that a call has ended: each epoch also names those of the calls that enclose it.
"""

from tf_syncdist.proto import tf_syncdist_pb2 as pb


def latest_fit(job: pb.EpochBegun) -> int:
    """Returns the highest number of a call that the job is known to have begun."""
    return max(job.fit, job.latest_fit)


def has_left(job: pb.EpochBegun, fit: int) -> bool:
    """Returns whether the job has begun an epoch after the end of a call."""
    return fit <= latest_fit(job) and all(one.fit != fit for one in (job, *job.enclosing))


def epoch_of(job: pb.EpochBegun, fit: int) -> pb.EpochBegun | None:
    """Returns the current epoch of a call; `None` before its first, or if the job has left it."""
    begun = (job, *(one for one in job.enclosing if one.latest_fit))
    return next((one for one in begun if one.fit == fit), None)


def order(begun: pb.EpochBegun) -> tuple[int, int, int]:
    """Returns a key by which a later epoch compares greater."""
    # Until another call begins, the script can only return to calls with lower numbers.
    return latest_fit(begun), -begun.fit, begun.epoch
