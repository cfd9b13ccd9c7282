"""Ends the script on all workers when it has called `sys.exit` on one, in or before a `fit`.

That worker leaves as at the end of its script, and the coordinator records its step. The others
continue to that step first, because their own callbacks may save the model there.
"""

import contextlib
from collections.abc import Iterator

from tf_syncdist.worker.failures import FitAborted, is_abort
from tf_syncdist.worker.worker import Worker


class PeerExit(SystemExit):
    """Ends the script with status 0. The exit status of `worker` decides whether the job fails."""

    def __init__(self, worker: int, step: int) -> None:
        super().__init__(0)
        self.worker, self.step = worker, step


def check(worker: Worker, fit: int, is_at_end: bool = False) -> None:
    """Raises a `PeerExit` if this worker must not start another step, or return from `fit`."""
    decision = worker.session.job_state.exit_in(fit) if worker.is_open else None
    if decision is None:
        return
    # Asynchronous workers count their own steps, and only the chief may have to save.
    can_stop_early = not (worker.is_synchronous or worker.is_chief)
    if is_at_end or can_stop_early or worker.controller.run >= decision.step:
        raise PeerExit(decision.worker, decision.step)


@contextlib.contextmanager
def following(worker: Worker, fit: int) -> Iterator[None]:
    """Abandons a step that this worker has begun before it learned of the exit.

    With `min_workers`, that step could never be completed.
    """
    session, controller = worker.session, worker.controller

    def check_step() -> None:
        decision = session.job_state.exit_in(fit)
        if decision is not None and controller.step.is_running and controller.run >= decision.step:
            raise FitAborted(f"{FitAborted.__name__}: another worker's script has exited.")

    try:
        with session.checking_in_waits(check_step):
            yield
    except Exception as error:
        decision = session.job_state.exit_in(fit)
        if decision is None or not is_abort(error):
            raise
        controller.abort()
        raise PeerExit(decision.worker, decision.step) from None
