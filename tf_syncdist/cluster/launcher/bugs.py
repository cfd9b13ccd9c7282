"""Decides whether workers fail because of a bug, which no restart repairs. No I/O or clocks."""

from collections.abc import Sequence
from typing import NamedTuple

from tf_syncdist.cluster.departures import Departure
from tf_syncdist.cluster.launcher.tracebacks import ErrorIdentity


class ProgramError(NamedTuple):
    """The end of a worker's process that the script itself has caused."""

    worker: int
    status: int
    identity: ErrorIdentity
    departure: Departure
    started_at: float
    ended_at: float


def evidence(error: ProgramError, earlier: Sequence[ProgramError], num_workers: int) -> str:
    """Returns why `error` must end the job; "" if it may be a transient failure."""
    if error.departure.has_callback_error:
        return "a callback has raised an exception on the chief"
    same = [one for one in earlier if (one.status, one.identity) == (error.status, error.identity)]
    before_joining = [one for one in (*same, error) if not one.departure.has_joined]
    if 1 < num_workers == len({one.worker for one in before_joining}):
        return "the script has failed in the same way on all workers before they joined"
    # Workers that fail together, as in an outage of their storage, count as one occurrence.
    recurs = any(
        one.ended_at <= error.started_at or one.departure.step != error.departure.step
        for one in same
    )
    if recurs and error.identity.location and error.status > 0:
        return "the same exception has recurred at the same line"
    if recurs and error.identity.text and error.status > 0 and not error.departure.has_joined:
        return "the script has exited with the same message again"
    return ""
