"""Ends the wait for a worker whose examples no other worker can compute, once that is hopeless."""

import contextlib
import functools

from tf_syncdist.cluster import departures, failed_tasks
from tf_syncdist.errors import MissingExamplesError
from tf_syncdist.transport.session.link import Link


def awaiting_absent(link: Link) -> contextlib.AbstractContextManager[None]:
    """Returns the context of a wait that only ends when every worker has sent its part."""
    return link.checking_in_waits(functools.partial(check_can_return, link))


def check_can_return(link: Link) -> None:
    """Raises a `MissingExamplesError` if an evicted worker is known not to be restarted."""
    if link.config.waits_for_absent and (cause := permanent_failure(link)):
        raise MissingExamplesError(
            f"Training cannot continue without leaving out examples: {cause}, and the other "
            "workers cannot take over its part of this input. Run the same command again; with "
            "`BackupAndRestore`, it resumes from the last backup. To survive such a failure, "
            "launch the job with --max_restarts. To skip a lost worker's examples instead, "
            "pass `skip_lost_examples=True` to the strategy."
        )


def permanent_failure(link: Link) -> str:
    """Returns how an evicted worker has failed, if one is known not to be restarted."""
    config, state = link.config, link.job_state
    is_complete = len(state.members) == config.num_workers
    if is_complete or not state.members or state.job_over is not None:
        return ""
    for worker in sorted({*range(config.num_workers)} - state.members):
        if config.workers and (cause := failed_tasks.how_it_failed(config.workers[worker])):
            return cause
        if state.faults.get(worker) and not departures.job_has_restarts():
            return f"worker {worker} has failed"
    return ""
