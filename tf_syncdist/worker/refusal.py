"""Ends a late worker that the job refuses, without disturbing the other workers."""

import contextlib
import math
from typing import NoReturn

from tf_syncdist.cluster import departures
from tf_syncdist.cluster.deferred_termination import DeferredTermination
from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker import job_status
from tf_syncdist.worker.fatal_errors import WrongInputError

# An upper bound; the wait ends as soon as the other workers have left.
_LAST_CHECKPOINT_SECONDS = 600.0


def leave_refused(session: Session, error: ModelMismatchError, summary: str) -> NoReturn:
    """Raises `error`. The launcher then logs `summary`, and does not restart this worker."""
    departures.record(refusal=summary)
    if session.config.address in session.is_served_at:
        # The aggregator would exit with this process, and on one host it has no standby.
        session.on_warning(
            f"{error} Until the job ends, worker {session.config.worker} only keeps its aggregator "
            "running"
        )
        session.resign()
        # After SIGTERM, the other workers need the aggregator for their last checkpoint.
        with contextlib.closing(DeferredTermination(_LAST_CHECKPOINT_SECONDS, lambda: None)):
            # This also returns after Ctrl-C, or when the aggregator has become unreachable.
            session.wait_all_gone(math.inf, lambda: None)
    raise error


def avoid_restarts(session: Session) -> None:
    """Delays a refused worker's exit, because a scheduler may end a job after many restarts."""
    is_late = bool(session.joined_at or session.came_again)
    if not job_status.must_idle(departures.will_restart(), departures.is_collected(), is_late):
        return
    if not session.is_leaving:
        session.on_warning(
            f"worker {session.config.worker} is refused, and idles until the job ends, because a "
            "restart would be refused too. After you have fixed the cause, end it with SIGTERM"
        )
        session.resign()
    session.wait_all_gone(math.inf, lambda: None)
    if session.config.worker == 0 and session.job_state.job_over is not None:
        job_status.fail_at_exit()


def check_input(session: Session) -> None:
    """Raises the error that the coordinator has found in this worker's training input, if any.

    Raises:
        ModelMismatchError: If this worker has joined late, and reads other data than the job.
        WrongInputError: If the input is wrong for the whole job.
    """
    error = session.input_reports.take_error()
    if error is None:
        return
    if not error.refused:
        raise WrongInputError(error.text) from None
    refuse_for_data(session, error.text)


def refuse_for_data(session: Session, cause: str) -> NoReturn:
    message = (
        f"Worker {session.config.worker} cannot join the running job, because {cause}. It "
        "would repeat some examples and leave out others. The other workers continue. To train "
        "with all workers again, restart the whole job; with "
        "tf_syncdist.callbacks.BackupAndRestore, it keeps its progress."
    )
    leave_refused(session, ModelMismatchError(message), "it reads other data than the job")
