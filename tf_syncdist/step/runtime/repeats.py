"""Computes a batch again if its round has lacked a worker's share. It does not import TensorFlow.

The aggregator marks such a result as incomplete. Every worker then ends its graph before the
update, restores the variables that the attempt has written, and divides the same batch among the
contributors. The repetition uses the step's next all-reduces, so step numbers do not change.

A step whose batch no other worker can get makes its round wait for absent workers instead.
"""

import threading
import weakref
from typing import Any, NoReturn

from tf_syncdist.balancing.proportions import Shares, holders, restricted
from tf_syncdist.cluster import departures
from tf_syncdist.errors import MissingExamplesError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.interfaces import Accumulation, Batch, Snapshot, StepRecord, Undoable
from tf_syncdist.step.runtime.passes import Passes
from tf_syncdist.step.runtime.step_driver import IncompleteRound, StepDriver
from tf_syncdist.step.runtime.step_machine import Phase, Signal, Step
from tf_syncdist.transport.session.session import Session

_CANNOT_REJOIN = (
    "Worker {} cannot rejoin without changing the result: its {} lost, and the other workers "
    "cannot take over its part of this input. Restart the whole job; with `BackupAndRestore`, it "
    "resumes from the last backup. To continue inexactly instead, pass `skip_lost_examples=True` "
    "to the strategy."
)


class Repeats:
    """Takes the steps of `fit`, and prepares every step for the absence of a worker.

    Attributes:
        passes: Computes a part that does not fit into memory.
        awaits_restarts: Whether a round may wait for a new process, which needs a peer's state.
    """

    def __init__(self, driver: StepDriver, session: Session, passes: Passes) -> None:
        self.passes = passes
        self.awaits_restarts = bool(departures.job_has_restarts())
        self._driver, self._session = driver, session
        self._training_thread, self._is_computing = 0, False
        # The recurrent states that this process has computed itself, by their `id`s.
        self._own_states = weakref.WeakValueDictionary[int, Any]()
        # With gradient accumulation: the batches of the current update by their positions, that
        # update's first step, and the step after the last one that this worker has not computed.
        self._microbatches: dict[int, Batch] = {}
        self._update_began = self._computes_since = 0
        self._shares_of_update: Shares | None = None
        # The position of its first batch in this epoch, and the metrics before that batch.
        self._counted_from: tuple[int, Snapshot] | None = None

    # Called from outside of steps.

    def take_step(self, batch: Batch) -> Any:
        """Takes a step until its round is complete, and returns the last attempt's result."""
        self._training_thread = threading.get_ident()
        self._change(batch=batch)
        try:
            result = self._until_complete(batch)
        finally:
            if self._driver.step.attempt.batch is not None:
                self._change(batch=None)
        if self._driver.step.has_incomplete_previous:
            self._driver.up_to_date()
        return result

    def complete_previous(self) -> bool:
        """Repeats the batch of a deferred update that has proved incomplete.

        Returns:
            Whether it has. Only the thread of `fit` can, between two steps; it never takes another
            step before that.
        """
        step, shares = self._driver.step, self._session.worker_shares
        is_between_steps = step.phase is Phase.IDLE and not self._is_computing
        is_own_thread = threading.get_ident() == self._training_thread
        if not (step.has_incomplete_previous and is_between_steps and is_own_thread):
            return False
        batch = self._driver.handle(Signal.REWIND).attempt.batch
        assert batch is not None
        try:
            self._discard(batch)
            batch.in_own_context(lambda: self._until_complete(batch))
        finally:
            self._session.use_shares(shares)
            self._driver.handle(step.attempt)
        return True

    @property
    def shares_of_update(self) -> Shares | None:
        """The shares that the next step must keep, because it adds to accumulated gradients."""
        return None if self._has_gap else self._shares_of_update

    def begin_epoch(self) -> None:
        """Records that Keras has reset the metrics."""
        self._counted_from = None

    def forget_batches(self) -> None:
        """Releases the input of a `fit` that has ended."""
        self._microbatches, self._shares_of_update, self._counted_from = {}, None, None

    def undo(self, number: int) -> bool:
        """Restores the state before a step that has failed; returns whether that was possible."""
        step = self._driver.step
        attempt, site = step.attempt, step.site
        if step.number != number or not step.has_not_updated or attempt.interrupted is not None:
            return False
        if attempt.snapshot is None or site is None or site.variables_to_undo.accumulations:
            return False
        attempt.snapshot.restore()
        return True

    # Called by the controller.

    def must_abstain(self, site: StepRecord) -> bool:
        """Returns whether this worker lacks gradients that it should have accumulated."""
        config = self._session.config
        if not (config.repeats_rounds and self._has_gap) or site.is_undivided:
            return False
        step, accumulations = self._driver.step, site.variables_to_undo.accumulations
        if not any(each.position() for each in accumulations):
            return False
        if step.attempt.batch is not None and len(accumulations) == 1:
            return True
        has_share = config.worker in holders(self._session.worker_shares, config.num_workers)
        # A worker whose own input has ended misses steps too, but keeps its gradients.
        if config.waits_for_absent and has_share and step.lag.resume_at > self._update_began:
            self._fail("accumulated gradients are")
        return False

    def begin(self, step: Step, site: StepRecord) -> None:
        """Records what it takes to undo a step, once the variables have the values for it."""
        config, shares = self._session.config, self._session.worker_shares
        if not (config.repeats_rounds or shares) or site.is_undivided or step.is_past_end:
            return
        if step.contributes and config.waits_for_absent:
            self._check_recurrent_states(site.variables_to_undo)
        accumulations = site.variables_to_undo.accumulations
        can_repeat = step.attempt.batch is not None and len(accumulations) < 2
        snapshot = site.variables_to_undo.snapshot()
        if accumulations and not step.attempt.is_earlier:
            self._record_metrics(step, accumulations[0].position(), snapshot)
            can_repeat &= self._record_microbatch(step, accumulations[0])
        on_absence = pb.WAIT if config.waits_for_absent else pb.SKIP
        if can_repeat and config.repeats_rounds and not step.attempt.has_usual_shares:
            on_absence = pb.REPEAT
        first_shares = step.attempt.shares if step.attempt.is_repeat else shares
        self._change(on_absence=on_absence, shares=first_shares, snapshot=snapshot)

    def end(self, step: Step) -> None:
        """Keeps a step out of this worker's metrics if another worker has computed its examples."""
        if step.contributes:
            return
        self._computes_since = step.number + 1
        if step.computes and step.attempt.batch and step.attempt.snapshot is not None:
            step.attempt.snapshot.restore_metrics()

    def _check_recurrent_states(self, written: Undoable) -> None:
        """Fails the job if a restarted worker would continue sequences that it has not computed."""
        for state in written.recurrent_states:
            if id(state) in self._own_states:
                continue
            # A new process has restored a peer's rows, which equal its own only after a reset.
            if self._session.wait_started().in_progress and not written.is_reset(state):
                self._fail("recurrent state is")
            self._own_states[id(state)] = state

    def _fail(self, what: str) -> NoReturn:
        text = _CANNOT_REJOIN.format(self._session.config.worker, what)
        self._session.abort_job(pb.RaisedError(text=text))
        raise MissingExamplesError(text)

    # The attempts.

    def _until_complete(self, batch: Batch) -> Any:
        while True:
            self._is_computing = True
            try:
                if self._driver.step.attempt.is_repeat:
                    self._accumulate_again(batch)
                return batch.compute(self._session.worker_shares)
            except Exception:
                # TensorFlow has wrapped it in an error of its own.
                if not isinstance(self._driver.error, IncompleteRound):
                    raise
            finally:
                self._is_computing = False
            self._discard(batch)

    def _discard(self, batch: Batch) -> None:
        """Undoes an attempt, and chooses the shares of the next one."""
        step, count = self._driver.step, self._session.config.num_workers
        if step.attempt.snapshot is not None and not step.is_ahead:
            step.attempt.snapshot.restore()
        self._driver.handle(Signal.DISCARD)
        if step.has_incomplete_previous:
            self._driver.up_to_date()
        elif self._driver.step.attempt.has_usual_shares:
            self._session.use_shares(batch.usual_shares)
        else:
            self._session.use_shares(restricted(step.attempt.shares, step.sums.survivors, count))

    def _change(self, **fields: Any) -> None:
        self._driver.handle(self._driver.step.attempt._replace(**fields))

    # Gradient accumulation.

    @property
    def _has_gap(self) -> bool:
        return max(self._computes_since, self._driver.step.lag.resume_at) > self._update_began

    def _record_metrics(self, step: Step, position: int, snapshot: Snapshot) -> None:
        if step.is_skipped and self._counted_from and self._shares_of_update is not None:
            # The other workers have computed this worker's unfinished update again.
            self._counted_from[1].restore_metrics()
        if step.is_skipped:
            self._counted_from = None
        elif not (position and self._counted_from):
            self._counted_from = position, snapshot

    def _record_microbatch(self, step: Step, accumulation: Accumulation) -> bool:
        """Returns whether this worker has all earlier batches of the update."""
        position, batch = accumulation.position(), step.attempt.batch
        if not position:
            self._update_began = step.number
        earlier = {n: each for n, each in self._microbatches.items() if n < position}
        if batch is not None:
            self._microbatches = earlier | {position: batch}
            is_last = position + 1 == accumulation.period
            self._shares_of_update = None if is_last else self._session.worker_shares
        return len(earlier) == position

    def _accumulate_again(self, batch: Batch) -> None:
        """Computes the update's earlier batches with the new shares, for gradients and metrics."""
        step, driver = self._driver.step, self._driver
        assert step.site is not None and step.attempt.snapshot is not None
        if step.is_ahead or not step.site.variables_to_undo.accumulations:
            return
        (accumulation,) = step.site.variables_to_undo.accumulations
        first, uncounted = self._counted_from or (0, step.attempt.snapshot)
        counted = uncounted
        accumulation.clear()
        self._change(is_earlier=True)
        try:
            for position in range(accumulation.position()):
                accumulation.move_to(position)
                if position == first:
                    uncounted.restore_metrics()
                # A worker without that batch abstains, but must follow the all-reduces.
                self._microbatches.get(position, batch).compute(self._session.worker_shares)
                if driver.step.is_ahead:
                    return
                if position >= first and driver.step.contributes:
                    counted = step.site.variables_to_undo.snapshot()
            step.attempt.snapshot.restore()
            counted.restore_metrics()
        finally:
            self._change(is_earlier=False, snapshot=step.attempt.snapshot)
