"""Computes a batch again if its round has lacked a worker's share. It does not import TensorFlow.

The aggregator marks such a result as incomplete. Every worker then ends its graph before the
update, and restores the variables that the attempt has written. The contributors send their
gradients again, and one of them adds those of the missing part. If the step all-reduces more than
its gradients, or the repetition fails too, they divide the whole batch among themselves instead.
A repetition uses the step's next all-reduces, so step numbers do not change.

A step whose batch no other worker can get makes its round wait for absent workers instead.
"""

import contextlib
import threading
import weakref
from collections.abc import Iterator
from typing import Any, NoReturn

import numpy as np

from tf_syncdist.balancing.proportions import Shares, holders, restricted, stand_ins
from tf_syncdist.cluster import departures
from tf_syncdist.errors import MissingExamplesError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.interfaces import Batch, Parts, StepRecord, Undoable
from tf_syncdist.step.runtime.open_update import Microbatch, OpenUpdate
from tf_syncdist.step.runtime.passes import Passes
from tf_syncdist.step.runtime.step_driver import IncompleteRound, StepDriver
from tf_syncdist.step.runtime.step_exchanges import StepExchanges
from tf_syncdist.step.runtime.step_machine import Attempt, Phase, Signal, Step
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
        update: With gradient accumulation, the update to which the current `fit` adds.
        are_enabled: Whether the job never applies a round that lacks a worker's examples.
        awaits_restarts: Whether a round may wait for a new process, which needs a peer's state.
    """

    def __init__(
        self,
        driver: StepDriver,
        session: Session,
        exchanges: StepExchanges,
        increments: Increments,
    ) -> None:
        self.passes, self.update = Passes(driver, exchanges), OpenUpdate()
        self.are_enabled = session.config.repeats_rounds
        self.awaits_restarts = bool(departures.job_has_restarts())
        self._driver, self._session, self._worker = driver, session, session.config.worker
        self._exchanges, self._increments = exchanges, increments
        self._training_thread, self._is_computing = 0, False
        # The recurrent states that this process has computed itself, by their `id`s.
        self._own_states = weakref.WeakValueDictionary[int, Any]()
        # The first step of the latest update of any function.
        self._last_began = 0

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
        first = self._driver.handle(Signal.REWIND)
        batch, snapshot, site = first.attempt.batch, first.attempt.snapshot, first.site
        assert batch is not None and snapshot is not None and site is not None

        def is_replaced() -> bool:
            return self._driver.step.lag.resume_at != first.lag.resume_at

        try:
            with (
                snapshot.as_first_read(is_replaced),
                site.deferral.before_update(first.number, is_replaced),
            ):
                self._discard(batch)
                batch.in_own_context(lambda: self._until_complete(batch))
        finally:
            self._session.use_shares(shares)
            self._driver.handle(step.attempt)
        return True

    @property
    def shares_of_update(self) -> Shares | None:
        """The shares that the next step must keep, because it adds to accumulated gradients."""
        return None if self._has_gap else self.update.shares

    def new_update(self) -> OpenUpdate:
        """Returns the record for a new train function, whose optimizer may be within an update."""
        return OpenUpdate(self._last_began)

    @contextlib.contextmanager
    def in_call(self) -> Iterator[None]:
        """Returns the context of a Keras call, whose train function sets `update`."""
        outer = self.update
        try:
            yield
        finally:
            self.update.release_if_complete()
            self.update = outer

    def holdings(self) -> np.ndarray:
        """Returns this worker's term for `check_parts`; a collective must take the maximum.

        The rows mark the workers that should have a part of the open update, those that do, and
        those that could not compute the update again.
        """
        config, update = self._session.config, self.update
        rows = np.zeros((3, config.num_workers if config.repeats_rounds else 0))
        is_needed = update.microbatches or config.waits_for_absent
        if rows.size and update.shares is not None and is_needed and not self._has_gap:
            rows[0, list(holders(update.shares, config.num_workers))] = rows[1, self._worker] = 1
            rows[2, self._worker] = update.has_rounds or len(update.microbatches) < update.length
        return rows

    def check_parts(self, holdings: np.ndarray, may_recompute: bool = True) -> Parts:
        """Computes an open update again if a worker's part is lost. All workers must call it."""
        needed, present, is_unable = holdings
        if (needed <= present).all():
            return Parts.COMPLETE
        if is_unable.any() or not may_recompute:
            return Parts.LOST
        driver, update, count = self._driver, self.update, self._session.config.num_workers
        site, before, attempt = update.site, self._session.worker_shares, driver.step.attempt
        if site is not None and site.carried is not None:
            self._increments.discard_uncounted(site.carried)
        self._increments.begin_attempt(keeps_values=False)
        if site is None or update.shares is None or not present[self._worker]:
            update.computes_since = driver.step.number
            for accumulation in site.variables_to_undo.accumulations if site else ():
                accumulation.clear()
            return Parts.RECOMPUTED
        shares = restricted(update.shares, np.flatnonzero(present).tolist(), count)
        batch, snapshot = update.microbatches[0].batch, site.variables_to_undo.snapshot()
        self._session.use_shares(shares)
        driver.handle(Attempt(batch, pb.REPEAT, shares, snapshot, is_repeat=True))
        try:
            batch.in_own_context(lambda: self._accumulate_again(site, batch, counts_logs=True))
        finally:
            self._session.use_shares(before)
            driver.handle(attempt)
        update.shares = shares
        return Parts.RECOMPUTED

    @property
    def keeps_gradients(self) -> bool:
        """Whether a repetition of the latest step would compute only the missing part."""
        site = self._driver.step.site
        if site is None or len(site.exchanges) != 1 or not site.allows_passes:
            return False
        return site.carried is None or site.carried.all_reduce is not None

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
        config, step = self._session.config, self._driver.step
        if self._worker in step.attempt.survivors and not self._is_keeping(step):
            # The contributor to the first attempt was an earlier process.
            return True
        if not (config.repeats_rounds and self._has_gap) or site.is_undivided:
            return False
        accumulations = site.variables_to_undo.accumulations
        if not any(each.position() for each in accumulations):
            return False
        if step.attempt.batch is not None and len(accumulations) == 1:
            return True
        has_share = config.worker in holders(self._session.worker_shares, config.num_workers)
        # A worker whose own input has ended misses steps too, but keeps its gradients.
        if config.waits_for_absent and has_share and step.lag.resume_at > self.update.began:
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
            if not accumulations[0].position():
                self._last_began = self.update.began = step.number
            batch, self.update.site = step.attempt.batch, site
            added = None if batch is None else Microbatch(batch, step.number, snapshot)
            can_repeat &= self.update.add(accumulations[0], added, shares)
        on_absence = pb.WAIT if config.waits_for_absent else pb.SKIP
        if can_repeat and config.repeats_rounds and not step.attempt.has_usual_shares:
            on_absence = pb.REPEAT
        first_shares = step.attempt.shares if step.attempt.is_repeat else shares
        self._change(on_absence=on_absence, shares=first_shares, snapshot=snapshot)

    def end(self, step: Step) -> None:
        if not step.contributes:
            self.update.computes_since = step.number + 1
        if step.sums.all_reduces and step.site is self.update.site:
            self.update.has_rounds, self.update.counted_until = True, step.number + 1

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
            self._is_computing, step = True, self._driver.step
            try:
                if step.attempt.is_repeat and step.site is not None:
                    self._accumulate_again(step.site, batch)
                return self._compute(batch, batch)
            except Exception:
                # TensorFlow has wrapped it in an error of its own.
                if not isinstance(self._driver.error, IncompleteRound):
                    raise
            finally:
                self._is_computing = False
            self._discard(batch)

    def _compute(self, batch: Batch, last: Batch) -> Any:
        """Computes what this worker owes of a batch. `last` is the last batch of its update."""
        attempt, count = self._driver.step.attempt, self._session.config.num_workers
        if not attempt.survivors:
            return batch.compute(self._session.worker_shares, self._worker)
        owners = stand_ins(attempt.shares, attempt.survivors, count, last.size)
        return batch.compute(attempt.shares, (owners or {}).get(self._worker))

    def _is_keeping(self, step: Step) -> bool:
        """Returns whether this worker, a survivor, can do without computing its own part again."""
        has_part = self._worker in holders(step.attempt.shares, self._session.config.num_workers)
        return not has_part or self._exchanges.has_own_values(step.number)

    def _discard(self, batch: Batch) -> None:
        """Undoes an attempt, and chooses the shares of the next one."""
        step, count = self._driver.step, self._session.config.num_workers
        attempt, survivors = step.attempt, step.sums.survivors
        is_first = not (attempt.is_repeat or step.sums.is_too_large or step.has_incomplete_previous)
        keeps = is_first and self.keeps_gradients
        keeps = keeps and stand_ins(attempt.shares, survivors, count, batch.size) is not None
        keeps_own = keeps and self._worker in survivors and self._is_keeping(step)
        self._increments.end_pass()
        if attempt.snapshot is not None and not step.is_ahead:
            if keeps_own:
                attempt.snapshot.restore_all_but_sums(keeps_statistics=True)
            else:
                attempt.snapshot.restore()
        self._driver.handle(Signal.DISCARD)
        if step.has_incomplete_previous:
            self._driver.up_to_date()
            return
        self._change(survivors=survivors if keeps else frozenset())
        self._increments.begin_attempt(keeps_own)
        if step.site is not None and step.site.carried is not None and not keeps_own:
            self._increments.discard_uncounted(step.site.carried)
        if self._driver.step.attempt.has_usual_shares:
            self._session.use_shares(batch.usual_shares)
        else:
            self._session.use_shares(restricted(attempt.shares, survivors, count))

    def _change(self, **fields: Any) -> None:
        self._driver.handle(self._driver.step.attempt._replace(**fields))

    # Gradient accumulation.

    @property
    def _has_gap(self) -> bool:
        return max(self.update.computes_since, self._driver.step.lag.resume_at) > self.update.began

    def _accumulate_again(self, site: StepRecord, last: Batch, counts_logs: bool = False) -> None:
        """Computes the update's earlier batches, for their gradients and their uncounted metrics.

        Args:
            site: The function of the update.
            last: Its last batch so far.
            counts_logs: Whether that batch is one of the earlier ones, whose logs are needed too.
        """
        step, driver = self._driver.step, self._driver
        snapshot, resume_at = step.attempt.snapshot, step.lag.resume_at
        if step.is_ahead or snapshot is None or not site.variables_to_undo.accumulations:
            return
        (accumulation,) = site.variables_to_undo.accumulations
        positions = range(accumulation.position())
        accumulation.clear()
        self._change(is_earlier=True)
        try:
            for position in positions:
                # A worker without that batch abstains, but must follow the all-reduces.
                earlier = self.update.microbatches.get(position) or Microbatch(last, 0, snapshot)
                is_counted = earlier.step < self.update.counted_until
                with contextlib.ExitStack() as stack:
                    stack.enter_context(
                        earlier.snapshot.as_first_read(
                            lambda: driver.step.lag.resume_at != resume_at
                        )
                    )
                    earlier.snapshot.restore_all_but_sums()
                    accumulation.move_to(position)
                    wants_logs = counts_logs and position == positions[-1]
                    stack.enter_context(self._increments.of_earlier(not is_counted, wants_logs))
                    self._compute(earlier.batch, last)
                if driver.step.is_ahead:
                    return
            snapshot.restore_all_but_sums()
        finally:
            self._change(is_earlier=False, snapshot=snapshot)
