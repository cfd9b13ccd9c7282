"""Lets the workers agree on the learning rates that callbacks set during a `fit`."""

from collections.abc import Callable
from typing import Any

from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.tf_internals.variables import fingerprint
from tf_syncdist.transport.session.session import Session


class CommonRates:
    """Has all workers train with the learning rate that worker 0's callbacks set after a batch.

    Callbacks are given the logs of this worker's part of a batch, so what they make of them may
    differ. With each run, a worker says which rates they have set. Once these differ, the service
    picks a step that no worker can have passed. From that step on, the workers agree on the rates
    after every batch.

    Args:
        agree: Called with learning rates, to take over worker 0's, and with whether workers have
            trained with different ones since they were compared last.
    """

    def __init__(
        self, session: Session, controller: RunController, agree: Callable[[list, bool], None]
    ) -> None:
        self._session = session
        self._controller = controller
        self._agree = agree
        self.begin_epoch(0, [])

    def begin_epoch(self, fit: int, rates: list[Any]) -> None:
        """Records the rate variables, which count how often they were assigned.

        Between epochs, callbacks make the same decisions on every worker.
        """
        self._fit = fit
        self._rates = rates
        self._assigned = self._count()
        self._has_met = False
        self._session.rates = 0

    def after_batch(self) -> None:
        """Is called when all callbacks have been."""
        begin = self._session.job_state.run_of(pb.RATES_AGREED, self._fit)
        if begin is not None and self._controller.run >= begin:
            self._agree(self._rates, not self._has_met)
            self._has_met = True
        elif self._count() > self._assigned:
            self._assigned = self._count()
            self._session.rates = layout_of([fingerprint(rate) for rate in self._rates])

    def _count(self) -> int:
        return sum(rate.assigned for rate in self._rates)
