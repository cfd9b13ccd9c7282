"""Stops a `fit` after the same step on all workers. It does not import TensorFlow."""

from typing import Any

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session

_EPOCH_END = Collective("end of epoch")


class Stopping:
    """Turns one worker's `stop_training` into a stop of all workers, after the same step.

    The aggregator decides where a request within an epoch takes effect. After an epoch, workers ask
    each other, so they stop at once.

    Attributes:
        fit: The number of the current `fit`, which is the same on all workers.
    """

    def __init__(self, session: Session, controller: RunController) -> None:
        self._session = session
        self._controller = controller
        self._asked_at = 0
        self.fit = -1
        self.begin_fit()

    def begin_fit(self) -> None:
        self.fit += 1
        self._is_requested = self._is_sent = self._is_agreed = False

    @property
    def stopped(self) -> bool:
        """Whether this worker has reached the step at which all workers agreed to stop `fit`."""
        self._session.check()
        state, controller = self._session.job_state, self._controller
        step, local_steps = controller.run, controller.steps_since_all_reduce
        return self._is_agreed or state.is_due(pb.FIT_STOPS, self.fit, step, local_steps)

    def request(self, stops: bool) -> None:
        """Records an assignment to `model.stop_training`, on any thread."""
        self._is_requested = bool(stops)

    def before_step(self) -> None:
        """Sends a `stop_training` request that was made after the previous batch's check."""
        self._send(waits=False)

    def after_batch(self) -> None:
        """Sends any pending stop request, and waits for the aggregator to choose the last step.

        Waiting avoids an extra update when all workers make the same request.
        """
        self._send(waits=True)

    def after_epoch(self, attachment: Any = None) -> Any:
        """Agrees with the other workers on whether `fit` stops after this epoch.

        Returns:
            The `attachment` of the lowest worker; `None` if no step has run since the last call.
        """
        step = self._controller.run
        if step == self._asked_at:
            # Nothing was trained, so workers need not agree.
            self._is_agreed = self._is_requested
            return None
        self._asked_at = step
        # With backup workers, the others may have answered and continued without this one.
        self._send(waits=False)
        is_decided = self._session.job_state.step_of(pb.FIT_STOPS, self.fit) is not None
        stops = self._is_requested or is_decided
        terms = [(Combination.LARGEST, stops), (Combination.ONE, attachment)]
        any_stops, attachment = self._session.collectives.reduce(_EPOCH_END.at(step), terms).values
        self._is_agreed = bool(any_stops)
        return attachment

    def forget_steps(self) -> None:
        """Excludes all steps so far from the agreement on stopping, after a failed `fit`."""
        self._asked_at, self._is_requested = self._controller.run, False

    def _send(self, waits: bool) -> None:
        if self._is_requested and not self._is_sent:
            self._is_sent = True
            self._session.wish_stop(self.fit, self._controller.run, waits)
