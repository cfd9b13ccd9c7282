"""Turns one worker's request for a stop or a checkpoint into a decision of all workers.

The coordinator ties each decision to an all-reduce (see `fit_ends.py`), so a worker only compares
its step with the decided one. Learning rates follow the same rule; see `learning_rates.py`.
"""

from typing import Any

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session

_EPOCH_END = Collective("end of epoch")


class LocalDecisions:
    """The decisions of one `fit` on a worker that waits for no other.

    Attributes:
        wants_new_pass: Set before `after_epoch` by a worker that has lost its input position.
        starts_new_pass: Whether all workers start a new pass over the input after this epoch.
    """

    def __init__(self) -> None:
        self.wants_new_pass = self.starts_new_pass = False
        self._wants_stop = False

    @property
    def stopped(self) -> bool:
        """Whether this worker has reached the step at which `fit` stops."""
        return self._wants_stop

    @property
    def wants_stop(self) -> bool:
        """Whether the script on this worker has requested a stop."""
        return self._wants_stop

    def request_stop(self, stops: bool) -> None:
        """Records an assignment to `model.stop_training`, on any thread."""
        self._wants_stop = bool(stops)

    def before_step(self) -> None:
        """Sends a stop request that was made after the previous step's check."""

    def after_step(self) -> None:
        """Sends any stop request, and waits for the coordinator's reply."""

    def after_epoch(self, attachment: Any = None, is_reliable: bool = True) -> Any:
        """Agrees on whether `fit` stops; returns the lowest reliable worker's `attachment`."""

    def is_checkpoint_due(self, wants: bool, is_urgent: bool) -> bool:
        """Returns whether all workers take a checkpoint now. Call it once after each step.

        Args:
            wants: Whether this worker needs a checkpoint soon.
            is_urgent: Whether it needs one at once. The call then waits for the coordinator's
                reply, so that no further step runs if all workers make an urgent request.
        """
        return wants or is_urgent

    def ignore_past_checkpoints(self) -> None:
        """Marks all checkpoints that were scheduled up to the current step as handled."""


class JobDecisions(LocalDecisions):
    """The decisions of one `fit` in a synchronous job."""

    def __init__(self, session: Session, controller: RunController, fit: int) -> None:
        super().__init__()
        self._session, self._controller, self._fit = session, controller, fit
        self._has_sent_stop = self._stops_after_epoch = self._has_requested_checkpoint = False
        self._last_epoch_end = controller.run
        self._checkpoints_handled_until = -1

    def _is_due(self, kind: pb.Change, step: int) -> bool:
        return self._session.job_state.is_due(kind, self._fit, step)

    @property
    def stopped(self) -> bool:
        self._session.check()
        step, lag = self._controller.run, self._controller.step.lag
        has_skipped_to_end = lag.is_overtaken and step >= lag.resume_at
        return self._stops_after_epoch or has_skipped_to_end or self._is_due(pb.FIT_STOPS, step)

    def before_step(self) -> None:
        self._send_stop(waits=False)

    def after_step(self) -> None:
        # Waiting avoids an extra update if all workers make the same request.
        self._send_stop(waits=True)

    def after_epoch(self, attachment: Any = None, is_reliable: bool = True) -> Any:
        step, self.starts_new_pass = self._controller.run, False
        if step == self._last_epoch_end:
            # Nothing was trained, so workers need not agree.
            self._stops_after_epoch = self._wants_stop
            return None
        self._last_epoch_end = step
        # With backup workers, the others may have answered and continued without this one.
        self._send_stop(waits=False)
        is_decided = self._session.job_state.step_of(pb.FIT_STOPS, self._fit) is not None
        stops = self._wants_stop or is_decided
        # A worker that is behind may get an answer in which the others have had no part.
        is_behind = self._controller.step.is_ahead or self._controller.replays(step)
        restarts = self.wants_new_pass and not is_behind
        terms = [
            (Combination.LARGEST, stops),
            (Combination.LARGEST, restarts),
            (Combination.ONE, attachment),
        ]
        # A `fit` that a callback has called may have ended an epoch after the same step.
        collective = _EPOCH_END.at(step, step, self._fit)
        reduced = self._session.collectives.reduce(collective, terms, float(is_reliable))
        any_stops, any_restarts, attachment = reduced.values
        self._stops_after_epoch, self.starts_new_pass = bool(any_stops), bool(any_restarts)
        return attachment

    def _send_stop(self, waits: bool) -> None:
        if self._wants_stop and not self._has_sent_stop:
            self._has_sent_stop = True
            self._session.ends.wish_stop(self._fit, self._controller.run, waits)

    def is_checkpoint_due(self, wants: bool, is_urgent: bool) -> bool:
        step = self._controller.run
        asks = is_urgent or (wants and not self._has_requested_checkpoint)
        if asks and not self._is_checkpoint_planned:
            self._has_requested_checkpoint = True
            self._session.ends.request_checkpoint(self._fit, step, waits=is_urgent)
        if not (self._is_checkpoint_planned and self._is_due(pb.CHECKPOINT_DUE, step)):
            return False
        self.ignore_past_checkpoints()
        return True

    @property
    def _is_checkpoint_planned(self) -> bool:
        is_known = self._session.job_state.step_of(pb.CHECKPOINT_DUE, self._fit) is not None
        return is_known and not self._is_due(pb.CHECKPOINT_DUE, self._checkpoints_handled_until)

    def ignore_past_checkpoints(self) -> None:
        self._checkpoints_handled_until = self._controller.run
        self._has_requested_checkpoint = False
