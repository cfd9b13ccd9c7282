"""Lets the workers agree on the learning rates that callbacks set during a `fit`."""

from collections.abc import Callable
from typing import Any

from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.tf_internals.variables import fingerprint
from tf_syncdist.transport.session.session import Session


class CommonRates:
    """Keeps learning rates identical on all workers when callbacks change them after a batch.

    Callbacks see the logs of the local batch only, so they may set different rates on different
    workers. Each worker therefore reports a hash of its rates with every step. If the hashes
    differ, the service picks a step that no worker can have passed. Starting at that step, all
    workers copy worker 0's rates after every batch.

    Args:
        agree: Copies worker 0's rates. Takes the rate variables, and whether workers have trained
            with different rates since the last comparison.
    """

    def __init__(
        self, session: Session, controller: RunController, agree: Callable[[list, bool], None]
    ) -> None:
        self._session = session
        self._controller = controller
        self._agree = agree
        self.begin_epoch(0, [])

    def begin_epoch(self, fit: int, rates: list[Any]) -> None:
        """Starts to watch the learning rate variables for assignments by callbacks.

        Between epochs, callbacks make the same decisions on every worker.
        """
        self._fit = fit
        self._rates = rates
        self._assigned = self._count()
        self._has_met = False
        self._session.rates = 0

    def after_batch(self) -> None:
        """Hashes changed learning rates to detect divergence; once diverged, copies worker 0's.

        Call it after all callbacks.
        """
        begin = self._session.job_state.run_of(pb.RATES_AGREED, self._fit)
        if begin is not None and self._controller.run >= begin:
            self._agree(self._rates, not self._has_met)
            self._has_met = True
        elif self._count() > self._assigned:
            self._assigned = self._count()
            self._session.rates = layout_of([fingerprint(rate) for rate in self._rates])

    def _count(self) -> int:
        return sum(rate.assigned for rate in self._rates)
