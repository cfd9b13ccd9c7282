"""Ends the whole job if a worker dies of an error that would recur, and nothing replaces it.

The other workers continue after a crash or a preemption. But an exception or a failing
`sys.exit` in a worker's first steps, or all-reduces that do not match the others', is a mistake in
the program or its data. Continuing would train on a part of the data. An exception in a callback of
the chief always ends the job: a successor would raise it too, or a restart would skip that code.
"""

import contextlib
from typing import NamedTuple

from tf_syncdist.cluster import departures
from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ModelMismatchError,
    RemoteError,
    ResultUnavailableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker import script_ending
from tf_syncdist.worker.failures import describe

FIRST_STEPS = 10
"""An exception within this many steps from the start of the job or of a `fit` is fatal."""

_CALLBACK_MARK = "_tf_syncdist_in_chiefs_callback"
_CUT_OFF = (AggregatorUnreachableError, ResultUnavailableError, ServiceError, WaitTimeoutError)


class WrongInputError(ValueError):
    """The coordinator has proof that the workers do not train on the examples of one process."""


class WorkerFailure(NamedTuple):
    """The circumstances in which a worker is exiting with an error.

    Attributes:
        steps: How many steps it has completed since its latest `fit` or its script began.
        is_rejected: Whether the aggregator has rejected one of its messages.
        will_be_replaced: Whether it will be restarted, or other workers take over its examples.
        follows_healthy_process: Whether an earlier process of this worker may have trained.
    """

    steps: int
    is_rejected: bool
    will_be_replaced: bool
    follows_healthy_process: bool

    @property
    def ends_job(self) -> bool:
        # A failed restart must not cost the job the progress that it has made.
        if self.will_be_replaced or self.follows_healthy_process:
            return False
        return self.is_rejected or self.steps < FIRST_STEPS


class ExitCause(NamedTuple):
    """An exception that may end a worker, without the frames that its traceback keeps alive.

    Attributes:
        error: Its class and message.
        is_rejection: Whether the aggregator has rejected a message of this worker.
        is_of_program: Whether the script has raised it, rather than a signal or a job failure.
        is_cut_off: Whether the worker has lost the job or its place in it, through no fault of the
            program.
        is_clean_exit: Whether it is the script's `sys.exit(0)`.
        is_mismatch: Whether the worker's code, data, settings or model differ from the job's.
        is_wrong_input: Whether it is a `WrongInputError`, which no restart can repair.
        is_of_chiefs_callback: Whether a callback has raised it on the chief.
        fault: What the other workers learn of it.
    """

    error: pb.RaisedError
    is_rejection: bool = False
    is_of_program: bool = False
    is_cut_off: bool = False
    is_clean_exit: bool = False
    is_mismatch: bool = False
    is_wrong_input: bool = False
    is_of_chiefs_callback: bool = False
    fault: pb.Fault = pb.NO_FAULT


def mark_callback_error(error: Exception) -> None:
    """Makes an exception from a callback of the chief end the job, unless the script catches it."""
    if cause_of(error).is_of_program:
        vars(error)[_CALLBACK_MARK] = True
        departures.record(has_callback_error=True)


def cause_of(error: BaseException) -> ExitCause:
    if script_ending.is_preemption(error):
        return ExitCause(pb.RaisedError(), is_cut_off=True)
    if isinstance(error, SystemExit) and script_ending.is_failing_exit(error):
        return ExitCause(describe(error), is_of_program=True, fault=pb.FAILING_EXIT)
    if not isinstance(error, Exception):
        return ExitCause(pb.RaisedError(), is_clean_exit=script_ending.is_clean_exit(error))
    is_rejection = isinstance(error, ServiceError) and error.is_rejection
    is_cut_off = isinstance(error, _CUT_OFF) and not is_rejection
    return ExitCause(
        describe(error),
        is_rejection,
        is_of_program=not isinstance(error, SyncDistError),
        is_cut_off=is_cut_off,
        is_mismatch=isinstance(error, ModelMismatchError),
        is_wrong_input=isinstance(error, WrongInputError),
        is_of_chiefs_callback=_CALLBACK_MARK in vars(error),
        fault=pb.NO_FAULT if is_cut_off else pb.SCRIPT_ERROR,
    )


def report_if_fatal(session: Session, cause: ExitCause, steps: int) -> None:
    """Makes the other workers exit too if `cause` ends the job. Call it before leaving the job.

    Args:
        session: The session of the worker that is exiting.
        cause: The exception with which its script ends.
        steps: See `WorkerFailure`.
    """
    if cause.is_wrong_input:
        departures.record(refusal="a restart would read the same wrong input")
    # If the aggregator is unreachable, the job is ending anyway or has already evicted this worker.
    with contextlib.suppress(ServiceError):
        if is_fatal(session, cause, steps):
            session.abort_job(cause.error)


def is_fatal(session: Session, cause: ExitCause, steps: int) -> bool:
    """Returns whether an exit with `cause` ends the job; the arguments are as above."""
    if session.started is None or not (cause.is_rejection or cause.is_of_program):
        return False
    if cause.is_wrong_input or cause.is_of_chiefs_callback:
        return True
    is_restarted = departures.will_restart() and cause.fault != pb.FAILING_EXIT
    failure = WorkerFailure(
        steps,
        cause.is_rejection,
        will_be_replaced=is_restarted or session.config.elastic,
        follows_healthy_process=session.started.in_progress and _may_have_trained(session),
    )
    return failure.ends_job


def _may_have_trained(session: Session) -> bool:
    report = session.report()
    # After a failover, the counts of a lost process are gone.
    own = report.workers[session.config.worker]
    return bool(report.inherited_rounds) or own.contributed + own.late >= FIRST_STEPS


def check(session: Session) -> None:
    """Raises a `RemoteError` if another worker has ended the job."""
    failure = session.job_state.job_failure
    if failure is None:
        return
    departures.record(
        refusal=f"worker {failure.worker} has ended the job" * departures.will_restart()
    )
    name = failure.error.classes[0].rpartition(":")[2] if failure.error.classes else "Exception"
    evidence = f"That worker's log has the traceback of {name}"
    if name == SystemExit.__name__:
        evidence = "That worker has called `sys.exit` with"
    raise RemoteError(
        f"The job ends because worker {failure.worker} has failed with an error that would recur, "
        f"and the other workers would train on only a part of the data. {evidence}: "
        f"{failure.error.text}"
    )
