"""Looks up the shares of a worker's steps in the job's schedule. It does not import TensorFlow."""

from collections.abc import Callable

from tf_syncdist.balancing.proportions import Shares
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.transport.session.session import Session

# The input pipeline usually prepares the batch of a step this many steps ahead.
_LOOK_AHEAD = 3


class ShareFollower:
    """The `ShareSource` of one `fit`; `balancing/share_schedule.py` makes the schedule.

    Args:
        session: This worker's session.
        controller: Its step controller.
        initial: The shares until the job's first change. They must be the same on all workers.
        on_step: Called before each step, with the previous shares and those of the step.
    """

    def __init__(
        self,
        session: Session,
        controller: RunController,
        initial: Shares,
        on_step: Callable[[Shares, Shares], None],
    ) -> None:
        self._session, self._controller = session, controller
        self._initial, self._on_step = initial, on_step

    def begin_step(self) -> Shares | None:
        step, before = self._controller.run, self._session.worker_shares
        if (shares := self._at(step)) != before:
            self._session.use_shares(shares)
            self._controller.reports.mark_untypical()
        self._on_step(before, shares)
        return shares if self._may_compute(step) else None

    def expected(self) -> Shares | None:
        step = self._controller.run + _LOOK_AHEAD
        return self._at(step) if self._may_compute(step) else None

    def _at(self, step: int) -> Shares:
        shares = self._session.job_state.shares_at(step)
        return self._initial if shares is None else shares

    def _may_compute(self, step: int) -> bool:
        # The job's last round reopens if all workers that have completed it are lost.
        return not self._controller.replays(step + 1)
