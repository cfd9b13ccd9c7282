"""Coordinates checkpoints: when one worker requests one, all workers save after the same step."""

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.transport.session.session import Session


class CheckpointRequests:
    """Requests the checkpoints of one `fit`; the aggregator chooses their steps."""

    def __init__(self, session: Session, controller: RunController, fit: int) -> None:
        self._session, self._controller, self._fit = session, controller, fit
        # Checkpoints that the aggregator has scheduled up to this step need no action.
        self._handled = -1
        self._is_requested = False

    def ignore_past(self) -> None:
        """Marks all checkpoints scheduled up to the current step as handled."""
        self._handled, self._is_requested = self._controller.run, False

    def is_due(self, wants: bool, is_urgent: bool) -> bool:
        """Returns whether all workers take a checkpoint now. Call it once after each step.

        Args:
            wants: Whether this worker needs a checkpoint soon.
            is_urgent: Whether it needs one at once. The call then blocks until the aggregator has
                chosen the step, so that no further step runs if all workers make an urgent request.
        """
        step, chosen = self._controller.run, self._chosen
        is_planned = chosen is not None and chosen > self._handled
        if not is_planned and (is_urgent or (wants and not self._is_requested)):
            self._is_requested = True
            self._session.ends.request_checkpoint(self._fit, step, waits=is_urgent)
            chosen = self._chosen
        if chosen is None or not self._handled < chosen <= step:
            return False
        local_steps = self._controller.steps_since_all_reduce
        if not self._session.job_state.is_due(pb.CHECKPOINT_DUE, self._fit, step, local_steps):
            return False
        self.ignore_past()
        return True

    @property
    def _chosen(self) -> int | None:
        return self._session.job_state.step_of(pb.CHECKPOINT_DUE, self._fit)
