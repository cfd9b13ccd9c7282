"""Looks up the shares of a worker's steps in the job's schedule. It does not import TensorFlow."""

from collections.abc import Callable

from tf_syncdist.balancing.proportions import Shares, holders, restricted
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
        follows_speeds: Otherwise the workers with a share keep the proportions of `initial`.
    """

    def __init__(
        self,
        session: Session,
        controller: RunController,
        initial: Shares,
        on_step: Callable[[Shares, Shares], None],
        follows_speeds: bool = True,
    ) -> None:
        self._session, self._controller = session, controller
        self._initial, self._on_step, self._follows_speeds = initial, on_step, follows_speeds
        self._scheduled = session.worker_shares

    def begin_step(self) -> Shares | None:
        step, before = self._controller.run, self._scheduled
        self._scheduled = self._at(step)
        if self._scheduled != before:
            self._controller.reports.mark_untypical()
        self._on_step(before, self._scheduled)
        if (shares := self._controller.repeats.shares_of_update) is None:
            shares = self._scheduled
        self._session.use_shares(shares)
        # The pipeline has prepared that part anyway.
        is_prepared = shares == self._initial and not self._follows_speeds
        return shares if is_prepared or self._may_compute(step) else None

    def expected(self) -> Shares | None:
        step = self._controller.run + _LOOK_AHEAD
        return self._at(step) if self._may_compute(step) else None

    def _at(self, step: int) -> Shares:
        shares = self._session.job_state.shares_at(step)
        if shares is None or self._follows_speeds:
            return self._initial if shares is None else shares
        count = self._session.config.num_workers
        return restricted(self._initial, holders(shares, count), count)

    def _may_compute(self, step: int) -> bool:
        # The job's last round reopens if all workers that have completed it are lost.
        return not self._controller.replays(step + 1)
