"""Lets the workers agree on the learning rates that callbacks set during a `fit`."""

from collections.abc import Callable
from typing import Any

from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.tf_internals.variables import fingerprint, read
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.metrics.epoch_state import EpochState

_RATES = Collective("learning rates")
_RATE_ADOPTED = (
    "workers have different learning rates after an epoch, so all continue with the same one. To "
    "be sure of the result of one process, give every worker the callbacks that set the rate"
)


class CommonRates:
    """Keeps learning rates identical on all workers when callbacks change them after a batch.

    Callbacks see the logs of the local batch only, so they may set different rates on different
    workers. Each worker therefore reports a hash of its rates with every step. If the hashes
    differ, the aggregator picks a step that no worker can have passed. Starting at that step, all
    workers copy the rates of the lowest worker that has its callbacks' state, after every batch.

    Args:
        agree: Copies that worker's rates. Takes the rate variables, and whether workers have
            trained with different rates since the last comparison.
    """

    def __init__(
        self, session: Session, controller: RunController, agree: Callable[[list, bool], None]
    ) -> None:
        self._session = session
        self._controller = controller
        self._agree = agree
        self.begin_epoch(0, [])

    def begin_epoch(self, fit: int, rates: list[Any]) -> None:
        """Starts to watch the learning rate variables for assignments by callbacks."""
        self._fit = fit
        self._rates = rates
        self._assigned = self._count()
        self._has_met = False
        self._controller.reports.record_rates(0)

    def after_batch(self) -> None:
        """Hashes changed learning rates to detect divergence; once diverged, copies them.

        Call it after all callbacks.
        """
        if self._session.job_state.is_due(pb.RATES_AGREED, self._fit, self._controller.run):
            self._agree(self._rates, not self._has_met)
            self._has_met = True
        elif self._count() > self._assigned:
            self._assigned = self._count()
            hashes = [fingerprint(rate) for rate in self._rates]
            self._controller.reports.record_rates(stable_hash(hashes))

    def at_epoch_end(self) -> list[float]:
        """Returns the rates; none if this worker holds the training state of a later step."""
        return [] if self._controller.step.is_ahead else [float(rate) for rate in read(self._rates)]

    def adopt(self, values: list[float]) -> None:
        """Assigns the lowest worker's `at_epoch_end`, in case a scheduler runs only there."""
        for variable, own, value in zip(self._rates, self.at_epoch_end(), values, strict=False):
            if own != value:
                variable.assign(value)
                self._controller.notices.say_once(_RATE_ADOPTED, is_common=False)

    def end_fit(self) -> None:
        """Releases the variables, so that they are freed with their model."""
        self._rates, self._assigned = [], 0

    def _count(self) -> int:
        return sum(rate.assigned for rate in self._rates)


def copy_rates(
    session: Session,
    controller: RunController,
    epochs: EpochState,
    rates: list[Any],
    compares: bool,
) -> None:
    """Assigns the lowest reliable worker's learning rates. All must call it after the same step.

    With `compares`, it also resyncs this worker if its weights have diverged.
    """
    # A peer may need this worker to repeat the last step before it can come here.
    with controller.up_to_date():
        weights = epochs.fingerprints(excluded=rates) if compares else epochs.no_fingerprints()
    own = read(rates)
    terms = [(Combination.ONE, own), *weights.terms]
    collective = _RATES.at(controller.run, controller.run, controller.state.fit)
    reduced = session.collectives.reduce(collective, terms, float(controller.step.is_reliable))
    for variable, value, before in zip(rates, reduced.values[0], own, strict=True):
        if value != before:
            variable.assign(value)
    # The script's own learning rates have caused any difference, so there is no vote.
    weights.resync(weights.compare_with_source(reduced))
