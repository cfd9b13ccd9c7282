"""Drives the state machine in `step_machine.py`: turns calls into events, and executes actions."""

import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Sequence

import numpy as np

from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.step.runtime import step_machine as machine
from tf_syncdist.step.runtime.all_reduces import AllReduces
from tf_syncdist.step.runtime.bucket_plans import BucketPlans
from tf_syncdist.step.runtime.common_notices import CommonNotices
from tf_syncdist.step.runtime.deferred_updates import DeferredUpdates
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.input_passes import InputPasses
from tf_syncdist.step.runtime.interfaces import StepRecord, VariableStore
from tf_syncdist.step.runtime.repeats import Repeats
from tf_syncdist.step.runtime.state_sync import StateSync
from tf_syncdist.step.runtime.step_driver import IncompleteRound, remember_first_error
from tf_syncdist.step.runtime.step_exchanges import StepExchanges
from tf_syncdist.step.runtime.step_machine import Action, Mode, Phase, Round, Signal, Step
from tf_syncdist.step.runtime.step_measurements import StepMeasurements
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.transport.session.session import Session


class RunController:
    """Takes a worker through its steps. TensorFlow's graph calls it; it imports no TensorFlow.

    The graph, the input and readers of variables call it on different threads. Any of them may
    read `step` without the lock. Actions run without it too, except for a deferred update.

    Args:
        session: The worker's session.
        store: Its variables.
        cut: Divides the values of an all-reduce into buckets.
        on_begin: Called at the start of each step.
        on_notice: Logs a message for the user.
        clock: Returns the time in seconds.
        nonfinite: The strategy's argument.
        overlaps: Whether buckets may be sent during the backward pass.
        has_schedules: Whether the job chooses between large buckets and the layered schedule.
        counts_examples: Whether the workers share each batch, so that reports describe the input.
        after_round: Called after the report of each step that had an all-reduce.

    Attributes:
        step: The state machine's current value. Only `handle` changes it.
        error: The first exception that a call from the graph has raised.
    """

    def __init__(
        self,
        session: Session,
        store: VariableStore,
        cut: Callable[..., ExchangePlan],
        on_begin: Callable[[], None],
        on_notice: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        nonfinite: str = "pass",
        overlaps: bool = True,
        has_schedules: bool = False,
        counts_examples: bool = False,
        after_round: Callable[[], None] = lambda: None,
    ) -> None:
        self.step = Step()
        self.error: BaseException | None = None
        self._session, self._store, self._clock = session, store, clock
        self._on_begin, self._on_notice, self._after_round = on_begin, on_notice, after_round
        self._changed = threading.Condition(threading.RLock())
        self._explained: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self._increments = increments = Increments(session.config.worker)
        self.state = StateSync(session, store, self, increments, on_notice)
        self.notices = CommonNotices(session, on_notice)
        self.reports = reports = StepReports(counts_examples)
        self.input = InputPasses(session, reports)
        exchanges = StepExchanges(session, nonfinite, reports, self.handle, increments)
        self._exchanges = exchanges
        self.measurements = measurements = StepMeasurements(
            session, reports, exchanges, self.input.times, self.notices.say_once, clock
        )
        plans = BucketPlans(session, cut, reports, overlaps and nonfinite == "pass", has_schedules)
        self.all_reduces = AllReduces(self, plans, exchanges, measurements, increments)
        self.repeats = Repeats(self, session, exchanges, increments)
        parts = self.input, exchanges, measurements, self.repeats
        self.deferred = DeferredUpdates(self, self._changed, session, *parts, self._on_settle)
        session.answer_state_requests_with(self.answer_state_requests)

    @property
    def run(self) -> int:
        """The number of the step in progress, or else of the next one."""
        return self.step.number

    def handle(self, event: machine.Event) -> Step:
        """Advances the state machine and executes its actions; returns the step after those."""
        with self._changed:
            before = self.step
            self.step, actions = machine.advance(before, event)
            if before.previous is not None:
                self._changed.notify_all()
        for action in actions:
            self._execute(action, before)
        return self.step

    # Called by the graph, around its calls of `deferred` and `all_reduces`.

    def begin(self, site: StepRecord, *shares: float) -> Mode:
        """Starts a step. `shares` are the devices' fractions of the batch, if they are unequal."""
        self.measurements.enter()
        with remember_first_error(self):
            attempt = self.step.attempt
            is_new = not (attempt.is_repeat or attempt.continues)
            if is_new:
                self._on_begin()
                self.state.record_step(site)
                self._increments.begin_step(site.carried)
            self._session.begin_run()
            self.measurements.record_function(site)
            if not attempt.continues:
                self._exchanges.begin_attempt(self.step)
            step = self.handle(machine.Begin(site))
            is_past_input = is_new and self.input.enter_step(step.number)
            share = float(sum(shares or [1]))
            while step.phase is Phase.PREPARING:
                if step.has_incomplete_previous:
                    raise IncompleteRound
                checked = machine.Checked(
                    self._check_round(site, is_past_input),
                    self.all_reduces.plans.is_layered(step.number),
                    is_empty=not share and site.may_give_zeros,
                    has_outputs=site.outputs is not None,
                    can_replay=not site.unlike_replay,
                    had_previous=step.previous is not None,
                    share=share,
                )
                step = self.handle(checked)
            self._increments.begin_pass(step, share)
            if not attempt.continues:
                self.repeats.begin(step, site)
            self.repeats.passes.begin(site)
            self.measurements.begin(step, self.state.fit)
            return step.mode

    def finish(self, site: StepRecord, outputs: Sequence[np.ndarray] | None) -> None:
        """Ends a step. Later replays of the site return its `outputs`."""
        with remember_first_error(self):
            self.all_reduces.exchange_increments()
            self._increments.end_pass()
            self.measurements.end(self.step)
            results = self._session.exchanges
            has_diverged = results.differs and not self.step.is_ahead
            step = self.handle(machine.Finish(results.is_void, has_diverged))
            if step.phase is not Phase.ENDING:
                return
            self.repeats.end(step)
            if step.is_skipped:
                self.handle(Signal.SKIPPED)
                return
            if step.computes:
                site.outputs = None if outputs is None else [np.array(o) for o in outputs]
            if site.local_steps is not None:
                is_in_time = step.used_fraction >= 0.5
                site.local_steps.note(step.computes, step.sums.all_reduces > 0, is_in_time)
            self.measurements.complete(step)
            self.handle(Signal.COMPLETED)

    # Called from outside of steps.

    def up_to_date(self) -> contextlib.AbstractContextManager[VariableStore]:
        """Returns a context in which all completed steps are applied and reported.

        Code needs it to read variables without their hooks, and to name the current step in a
        collective. The call may restore a peer's state, so compute a contribution only inside.
        """
        # A generator would turn an interruption, which is a `StopIteration`, into another error.
        self.deferred.settle()
        return contextlib.nullcontext(self._store)

    def abort(self) -> None:
        """Drops the step in progress and any deferred update, because a `fit` has failed."""
        with self._changed:
            self.error = None
            self.handle(Signal.ABORT)
            self.state.freeze(False)

    def abandon(self, until: int) -> None:
        """Skips all steps before one, after `abort`. Every worker must skip to the same step."""
        self._session.exchanges.abandon(until, self.reports.missed)
        self._exchanges.reset()
        self.input.restart(until)
        self.handle(machine.Jump(until, forgets_last=True))

    def start_at(self, step: int) -> None:
        """Continues at a later step, because this worker has joined a running job."""
        self.handle(machine.Jump(max(self.run, step)))

    def answer_state_requests(self) -> None:
        """Sends this worker's state to peers that are behind, unless a step is writing it."""
        if self._session.state_requests and not self.step.sums.is_lost:
            self.state.serve(self._exchanges.blocked_step)

    def replays(self, step: int) -> bool:
        """Returns whether a later step is certain not to be computed."""
        site, started = self.step.site, self._session.started
        if step < max(self.step.lag.resume_at, started.run - 1 if started else 0):
            return True
        if site is None or site.unlike_replay or site.outputs is None:
            return False
        return self._session.exchanges_of(step) is not None

    def _on_settle(self) -> None:
        """Hook that is called whenever code outside of the graph needs current variables."""

    def _execute(self, action: Action, step: Step) -> None:
        """Executes an action. `step` is the value before the event that has caused it."""
        match action:
            case Action.SERVE_STATE:
                self.answer_state_requests()
            case Action.START_TIMER:
                self._session.compute(step.number)
            case Action.REPORT:
                self._report(step)
            case Action.REPORT_PREVIOUS if step.previous is not None:
                self._report(step.previous)
            case Action.CHECK_READERS:
                self.deferred.check_readers(step, self.state.was_frozen)
            case Action.SETTLE:
                self.deferred.settle()
            case Action.APPLY:
                self.deferred.apply()
            case Action.SEND_LATE:
                self._session.send_late(step.number)
            case Action.CLEAR_ERROR:
                self.error = None
            case Action.CATCH_UP:
                self.state.catch_up()
            case Action.RECOVER:
                self.state.catch_up()
                while not self.step.is_skipped:
                    # That state ends before this step, which the peers must now complete alone.
                    self._session.send_late(step.number)
                    self._session.wait_over(step.number)
                    self.state.catch_up()
            case Action.FOLLOW_MAJORITY:
                self.state.follow_majority()
            case Action.EXPLAIN if step.site is not None and step.site not in self._explained:
                self._explained.add(step.site)
                self._on_notice(
                    f"worker {self._session.config.worker} executes the whole training function "
                    "when it replays completed steps, so it will catch up more slowly. It cannot "
                    f"skip the computation because {step.site.unlike_replay}"
                )

    def _check_round(self, site: StepRecord, is_past_input: bool) -> Round:
        session, number = self._session, self.run
        over = session.job_state.job_over
        if over is not None and number >= over.step:
            self.handle(Signal.CUT_SHORT)
            self.notices.say_once(
                f"the job ended after {over.step} step(s) because worker {over.worker}'s script "
                "finished; further training steps do nothing",
                is_common=False,
            )
            return Round.PAST_END
        if is_past_input:
            return Round.PAST_END
        self.state.prepare(site)
        if self.step.is_skipped:
            return Round.RESTORED
        all_reduces = session.exchanges_of(number)
        if all_reduces is None and self.repeats.must_abstain(site):
            return Round.ABSTAINING
        if all_reduces is None:
            local = site.local_steps
            rests = local is not None and site.outputs is not None and local.rests()
            return Round.RESTING if rests else Round.OPEN
        has_sums = all_reduces == 0 or session.wait_results(number)
        if has_sums is None:
            # The round has reopened, because all workers that completed it have failed.
            return self._check_round(site, is_past_input)
        return Round.CLOSED if has_sums else Round.GONE

    def _report(self, step: Step) -> None:
        self._increments.commit(step.number)
        self._exchanges.release_own_values()
        self.measurements.record_speed(step)
        report = self.reports.completed(step)
        self._session.finish(report)
        if report.all_reduces:
            self._after_round()
