"""Applies a deferred update: within the next step's graph, or for code that needs it earlier."""

import threading
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np

from tf_syncdist.errors import WaitTimeoutError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.input_passes import InputPasses
from tf_syncdist.step.runtime.repeats import Repeats
from tf_syncdist.step.runtime.step_driver import IncompleteRound, StepDriver, remember_first_error
from tf_syncdist.step.runtime.step_exchanges import StepExchanges, as_arrays, of_graph
from tf_syncdist.step.runtime.step_machine import Deferred, Phase, Signal, Step
from tf_syncdist.step.runtime.step_measurements import StepMeasurements
from tf_syncdist.transport.session.session import Session

_AWAITS_RESTARTS = "a restarted worker would have to compute its own part of a waiting step"


class DeferredUpdates:
    """Handles the update of `Step.previous`. `changed` has the state machine's lock.

    Attributes:
        why_not: Why the last update could not be deferred, if there was a reason.
    """

    def __init__(
        self,
        driver: StepDriver,
        changed: threading.Condition,
        session: Session,
        passes: InputPasses,
        exchanges: StepExchanges,
        measurements: StepMeasurements,
        repeats: Repeats,
        on_settle: Callable[[], None],
    ) -> None:
        self.why_not, self._repeats = "", repeats
        self._driver, self._changed, self._session, self._input = driver, changed, session, passes
        self._exchanges, self._measurements, self._on_settle = exchanges, measurements, on_settle
        # The reason for each variable, by `id`, that is read where no hook can update it first.
        self._outside_reads: dict[int, str] = {}

    # Called by the graph in `Mode.CONTINUE`, in this order and before it sends anything.

    def settings(self) -> list[np.ndarray]:
        with remember_first_error(self._driver):
            return self._pending()[1].settings

    def part(self, number: int) -> list[np.ndarray]:
        with remember_first_error(self._driver):
            previous, update = self._pending()
            sums = self._receive(number, len(update.plan.buckets) - 1 - number)
            if previous.site and self._exchanges.may_be_incomplete(previous, number):
                # A repetition would have to compute with the weights before this update.
                previous.site.deferral.save_weights(previous.number, number, sums)
            return sums

    def finish(self) -> None:
        with remember_first_error(self._driver):
            self._measurements.record_applied()
            if (site := self._pending()[0].site) is not None:
                site.deferral.release_weights()
            self._driver.handle(Signal.APPLIED)

    # Called from outside of the graph.

    def settle(self) -> None:
        """Applies and reports a step whose update is deferred, unless the next step is running.

        Code that goes on to use the result enters `RunController.up_to_date` instead.
        """
        self._on_settle()
        while self._driver.step.previous is not None and self._driver.error is None:
            # Other readers, and the next step, must wait until the update is complete.
            with remember_first_error(self._driver), self._changed:
                self._driver.handle(Signal.SETTLE)
            if not self._repeats.complete_previous():
                return

    def await_increments(self, number: int) -> None:
        """Waits for the sums of a step's increments, and leaves its update deferred if it can."""
        with remember_first_error(self._driver), self._changed:
            step = self._driver.step
            if step.previous is None or step.previous.number != number:
                return
            is_waiting = step.phase is Phase.IDLE and step.previous.phase is Phase.DEFERRED
            if is_waiting and self._exchanges.receive_increments(step.previous):
                return
        self._driver.up_to_date()

    def refuse(self, why: str) -> None:
        """Records why a step was traced with an immediate update."""
        self.why_not = why

    def forbid(self, variable: Any, why: str) -> None:
        """Stops deferring the updates of a variable, and returns when it is up to date."""
        driver, key = self._driver, id(variable)
        if key not in self._outside_reads:
            self._outside_reads[key] = why
            # A new variable may get the same `id`.
            weakref.finalize(variable, self._outside_reads.pop, key, None)
        step = driver.step
        if not step.defers(key):
            return

        def is_free() -> bool:
            has_moved_on = driver.step.previous is None or driver.step.number != step.number
            return has_moved_on or not driver.step.is_running or driver.error is not None

        with self._changed:
            # A step that is running applies the update on another thread.
            if not self._changed.wait_for(is_free, self._session.config.timeout_seconds):
                raise WaitTimeoutError(
                    f"The previous step's update was not applied in time, and {why}. Pass "
                    "`propagation=FifoPropagation()`, which does not defer updates."
                )
        self.settle()

    def end_input(self) -> None:
        """Stops deferring updates, because the job derives a pass's end from the reported steps."""
        self._input.record_ending()
        self.settle()

    # The state machine's actions.

    def check_readers(self, step: Step, follows_comparison: bool) -> None:
        assert step.site is not None
        # A reader registers and then looks for a deferred update. Checking only after the update
        # is visible ensures that one of the two threads applies it.
        reasons, updated = self._outside_reads.copy(), step.site.deferral.variables
        self.why_not = next((why for key, why in reasons.items() if key in updated), "")
        # A round that waits for a peer can give it the state only until the step has returned.
        waits = step.attempt.on_absence == pb.WAIT
        if waits and self._repeats.awaits_restarts:
            self.why_not = self.why_not or _AWAITS_RESTARTS
        if self.why_not or self._input.is_ending or (waits and follows_comparison):
            self.settle()

    def apply(self) -> None:
        started, update = self._measurements.clock(), self._pending()[1]
        numbers = reversed(range(len(update.plan.buckets)))
        try:
            parts = [(number, self._receive(number, update.applied)) for number in numbers]
        except IncompleteRound:
            return
        previous = self._pending()[0]
        if previous.site is not None and not previous.sums.is_lost:
            if update.applied:
                previous.site.deferral.apply_buckets(dict(parts[update.applied :]), update.settings)
            else:
                sums = as_arrays(of_graph(update.plan, update.buffers))
                previous.site.deferral.apply_pending(sums, update.settings)
            self._input.times.add_update(self._measurements.clock() - started)
        self.finish()

    def _receive(self, number: int, applied: int) -> list[np.ndarray]:
        previous, update = self._pending()
        started, bucket = self._measurements.before_part(), update.plan.buckets[number]
        sums = self._exchanges.receive_part(previous, number, applied)
        self._measurements.after_part(self._driver.step, previous.number, bucket, started)
        return sums

    def _pending(self) -> tuple[Step, Deferred]:
        previous = self._driver.step.previous
        assert previous is not None and previous.sums.deferred is not None
        return previous, previous.sums.deferred
