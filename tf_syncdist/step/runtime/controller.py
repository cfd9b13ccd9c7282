"""Drives the state machine in `step_machine.py`: turns calls into events, and executes actions."""

import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from tf_syncdist.errors import WaitTimeoutError
from tf_syncdist.observability.reports import LocalReport
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime import step_machine as machine
from tf_syncdist.step.runtime.common_notices import CommonNotices
from tf_syncdist.step.runtime.compilation_notices import CompilationNotices
from tf_syncdist.step.runtime.compilations import Compilations
from tf_syncdist.step.runtime.hidden_waits import HiddenWaits
from tf_syncdist.step.runtime.hook_position import Hook as Hook
from tf_syncdist.step.runtime.hook_position import HookPosition as HookPosition
from tf_syncdist.step.runtime.input_passes import InputPasses
from tf_syncdist.step.runtime.interfaces import ScriptStore as ScriptStore
from tf_syncdist.step.runtime.interfaces import StepRecord, VariableStore
from tf_syncdist.step.runtime.outside_reads import OutsideReads
from tf_syncdist.step.runtime.speed_meter import SpeedMeter
from tf_syncdist.step.runtime.state_sync import StateSync
from tf_syncdist.step.runtime.step_exchanges import StepExchanges, StepTimeline, as_arrays, zeros
from tf_syncdist.step.runtime.step_machine import Action, Mode, Round, Signal
from tf_syncdist.step.runtime.step_machine import Phase as Phase
from tf_syncdist.step.runtime.step_machine import Step as Step
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.step.runtime.step_retry import StepRetry
from tf_syncdist.transport.session.session import Session

_COMPUTING = (Mode.COMPUTE, Mode.CONTINUE)


class remember_first_error:
    """Remembers an error that TensorFlow would otherwise bury in one of its own."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def __enter__(self) -> None:
        if self._owner.error is not None:
            raise self._owner.error

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and self._owner.error is None:
            self._owner.error = error


class RunController:
    """Takes a worker through its steps. TensorFlow's graph calls it; it imports no TensorFlow.

    The graph, the input and readers of variables call it on different threads. Any of them may
    read `step` without the lock. Actions run without it too, except within `settle`.

    Attributes:
        step: The state machine's current value.
        offers_early: Whether buckets may be offered before all gradients have been computed.
        has_schedules: Whether the job chooses between large buckets and the layered schedule.
        compilations: Knows whether a step must be compiled, and how long that takes.
        retry: Keeps what `prepare_retry` needs.
        why_not_deferred: Why the last update could not be deferred, if there was a reason.
        is_cut_short: Whether a step has done nothing, because another worker's script had ended.
        after_round: Called with the outcome of each step that had an all-reduce.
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
    ) -> None:
        self.step = Step()
        self.error: BaseException | None = None
        self.why_not_deferred = ""
        self.is_cut_short = False
        self.offers_early, self.has_schedules = overlaps and nonfinite == "pass", has_schedules
        self.after_round: Callable[[int], None] = lambda outcome: None
        self.state = StateSync(session, store, self, on_notice)
        self.notices = CommonNotices(session, on_notice)
        self.say_once = self.notices.say_once
        self.reports, self.speed = StepReports(), SpeedMeter()
        self.compilations, self.retry = Compilations(), StepRetry()
        self._compilation_notices = CompilationNotices(session, self.compilations, clock)
        self.input = InputPasses(session, self.reports)
        self._session, self._store, self._cut = session, store, cut
        self._on_begin, self._on_notice, self._clock = on_begin, on_notice, clock
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._exchanges = StepExchanges(session, nonfinite, self.reports, self._handle)
        self._timeline = StepTimeline(session.config.timeline)
        self._outside_reads, self._hidden_waits = OutsideReads(), HiddenWaits()
        self._executed: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self._explained: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self._plans: dict[tuple, ExchangePlan] = {}
        self._large_buckets: dict[tuple, ExchangePlan | None] = {}
        self._begun_at = self._applied_at = self._first_end = self._last_end = 0.0
        self._computed, self._waited_before = 0, 0.0
        session.on_state_request = self.answer_state_requests

    def plan(
        self, specs: Sequence[TensorSpec], priorities: Sequence[int] | None = None
    ) -> ExchangePlan:
        """Returns an all-reduce's buckets; `priorities` is the forward pass's order of use."""
        key = (tuple(specs), None if priorities is None else tuple(priorities))
        if key not in self._plans:
            self._plans[key] = self._cut(*key)
        return self._plans[key]

    def large_buckets(self, specs: Sequence[TensorSpec]) -> ExchangePlan | None:
        """Returns the plan for steps that are not layered; `None` if it is the same as `plan`'s."""
        if not self.has_schedules:
            return None
        key = tuple(specs)
        if key not in self._large_buckets:
            large = self._cut(key, None, layered=False)
            self._large_buckets[key] = None if large == self.plan(key) else large
        return self._large_buckets[key]

    def tracing(self) -> contextlib.AbstractContextManager:
        """Returns a context in which to trace a step, so that the job does not see a straggler."""
        return self._compilation_notices.tracing(self.run, self.state.fit)

    # Called by the graph, in this order.

    def begin(self, site: StepRecord, *shares: float) -> Mode:
        """Starts a step. `shares` are the devices' fractions of the batch, if they are unequal."""
        self.input.times.begin_run()
        self.reports.next_input.has_overflowed = False
        with remember_first_error(self):
            self._on_begin()
            self.state.record_step(site)
            self._session.begin_run()
            if site not in self._executed:
                self._executed.add(site)
                self.reports.is_first = True
            if self.retry.is_due:
                self.retry.is_due = False
                step = self._handle(machine.Retry(site))
            else:
                self.retry.begin_step()
                self._exchanges.reset()
                step = self._handle(machine.Begin(site))
            self.input.begin_step(step.number)
            self.input.wait_for_others(step.number)
            is_past_input = self.input.is_past(step.number)
            if not is_past_input:
                self.input.leave_ended(step.number)
            share = float(sum(shares or [1]))
            while step.phase is Phase.PREPARING:
                checked = machine.Checked(
                    self._check_round(site, is_past_input),
                    not self.has_schedules or self._session.job_state.is_layered(step.number),
                    is_empty=not share and site.may_give_zeros,
                    has_outputs=site.outputs is not None,
                    can_replay=not site.unlike_replay,
                    had_previous=step.previous is not None,
                    share=share,
                )
                step = self._handle(checked)
            self._begun_at = self._clock()
            self._waited_before = self._exchanges.wait_seconds
            self.compilations.begin(step.mode in _COMPUTING)
            if self.compilations.is_compiling:
                self._compilation_notices.announce(step.number, self.state.fit)
            return step.mode

    def set_weight(self, weight: float) -> None:
        """Declares the factor of this worker's values in the next all-reduce, before it offers any.

        Each slice of the result is then a mean by the weights of its contributors, times N.
        """
        self._exchanges.weight = weight

    def exchange(
        self, arrays: Sequence[np.ndarray], tables: Mapping[int, TensorSpec] | None = None
    ) -> list[np.ndarray]:
        """All-reduces values whose shapes are known only now, and returns the results.

        Args:
            arrays: One array for a dense value; the indices and the rows for a sparse one.
            tables: The specs of the sparse values, by their positions among all values.
        """
        remaining, specs = iter(arrays), []
        values: list[list[np.ndarray]] = []
        for array in remaining:
            table = (tables or {}).get(len(values))
            specs.append(table or TensorSpec(array.dtype.name, array.shape))
            values.append([array, next(remaining)] if table else [array])
        plan = self.plan(specs)
        ordered = [array for bucket in plan.buckets for t in bucket.tensors for array in values[t]]
        return self.exchange_last(plan, 0, ordered)

    def offer(self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
        """Sends one bucket of the next all-reduce, as soon as it has been computed."""
        with remember_first_error(self):
            if self.retry.repeats_result:
                return
            buckets = plan.buckets[number : number + 1]
            self._exchanges.send(self.step, self._used(plan), plan, buckets, arrays)

    def exchange_last(
        self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray], in_place: bool = True
    ) -> list[np.ndarray]:
        """Sends the buckets from `number` on, and returns all sums; see `StepExchanges.receive`."""
        with remember_first_error(self):
            if self.retry.repeats_result:
                return self.retry.take_result()
            step = self.step
            sums = self._exchanges.receive(step, self._send_rest(plan, number, arrays), in_place)
            self.retry.record(self.step, plan, sums)
            self._timeline.applies(self.run)
            return sums

    def offer_last(self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
        """Like `exchange_last`, but defers the update. `arrays` starts with its two settings."""
        with remember_first_error(self):
            used = self._send_rest(plan, number, arrays[2:])
            # TensorFlow may reuse the memory of the settings.
            self._exchanges.defer(self.step, used, [np.array(s) for s in arrays[:2]])
            since = max(self._begun_at, self._applied_at)
            self._hidden_waits.add_step(self._clock() - since, since == self._begun_at)

    def keep_unless_known(self, flags: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Withholds overflowed values if the sum of the workers' overflow flags omits this one."""
        own, total = flags
        with remember_first_error(self):
            if np.any(own) and not np.any(total):
                self._handle(Signal.WITHHOLD)
            return [total]

    def stored(self, plan: ExchangePlan) -> list[np.ndarray]:
        """Returns the sums of the next all-reduce in a replay."""
        with remember_first_error(self):
            used = self._used(plan)
            if self.step.contributes:
                self._exchanges.send(self.step, used, plan, plan.buckets, zeros(plan))
            return self._exchanges.receive(self.step, used)

    def finish(self, site: StepRecord, outputs: Sequence[np.ndarray] | None) -> None:
        """Ends a step. Later replays of the site return its `outputs`."""
        with remember_first_error(self):
            self.input.times.end_run()
            self._timeline.applied()
            self._measure_step()
            results = self._session.exchanges
            has_diverged = results.differs and not self.is_ahead
            step = self._handle(machine.Finish(results.is_void, has_diverged))
            if step.phase is not Phase.ENDING:
                return
            if self.state.skips_step:
                self._handle(Signal.SKIPPED)
                return
            computed = step.mode in _COMPUTING
            if computed:
                site.outputs = None if outputs is None else [np.array(o) for o in outputs]
                self._computed += 1
            if site.local_steps is not None:
                is_in_time = step.used_fraction >= 0.5
                site.local_steps.note(computed, step.sums.all_reduces > 0, is_in_time)
            self.reports.has_compiled = self.compilations.is_compiling
            self._handle(Signal.COMPLETED)
            self._last_end = self._clock()
            self._first_end = self._first_end or self._last_end

    # Called by the graph in `Mode.CONTINUE`, in this order and before it sends anything.

    def pending_settings(self) -> list[np.ndarray]:
        with remember_first_error(self):
            return self._pending()[1].settings

    def pending_part(self, number: int) -> list[np.ndarray]:
        with remember_first_error(self):
            previous, update = self._pending()
            self._timeline.applied()
            started = self._clock()
            sums = self._exchanges.receive_part(previous, update.plan.buckets[number])
            if self.is_running:
                self._hidden_waits.add_wait(self._clock() - started)
            self._timeline.applies(previous.number, update.plan.buckets[number])
            return sums

    def finish_pending(self) -> None:
        with remember_first_error(self):
            self._timeline.applied()
            self._applied_at, reports = self._clock(), self.reports
            hidden = self._hidden_waits.take()
            reports.wait_seconds = max(0.0, reports.wait_seconds - hidden)
            self._waited_before += hidden
            self._handle(Signal.APPLIED)

    # Called from outside of steps.

    def variables(self) -> VariableStore:
        """Returns the worker's up-to-date variables. Call it only between two steps."""
        self.settle()
        return self._store

    def settle(self) -> None:
        """Applies and reports a step whose update is deferred, unless the next step is running."""
        if self.step.previous is not None and self.error is None:
            # Other readers, and the next step, must wait until the update is complete.
            with remember_first_error(self), self._lock:
                self._handle(Signal.SETTLE)

    def update_at_once(self, variable: Any, why: str) -> None:
        """Stops deferring the updates of a variable, and returns when it is up to date."""
        self._outside_reads.add(variable, why)
        step = self.step
        if not step.defers(id(variable)):
            return

        def is_free() -> bool:
            has_moved_on = self.step.previous is None or self.run != step.number
            return has_moved_on or not self.is_running or self.error is not None

        with self._lock:
            # A step that is running applies the update on another thread.
            if not self._changed.wait_for(is_free, self._session.config.timeout_seconds):
                raise WaitTimeoutError(
                    f"The previous step's update was not applied in time, and {why}. Pass "
                    "`propagation=FifoPropagation()`, which does not defer updates."
                )
        self.settle()

    def end_input(self) -> None:
        """Stops deferring updates, because the job derives a pass's end from the reported steps."""
        self.input.is_ending = True
        self.settle()

    def prepare_retry(self, number: int) -> bool:
        """Returns whether the caller may call a graph again for a step whose graph has failed.

        The buckets that the failed attempt has sent remain this worker's contribution.
        """
        if self.error is not None or self.run != number:
            return False
        self._exchanges.retry()
        return self.step.phase is Phase.IDLE or self.retry.prepare(self.step)

    def drop_deferred_update(self) -> None:
        self._handle(Signal.RESTORED)

    def abort(self) -> None:
        """Drops the step in progress and any deferred update, because a `fit` has failed."""
        with self._lock:
            self.error, self.retry.is_due = None, False
            self._handle(Signal.ABORT)
            self.state.freeze(False)

    def abandon(self, until: int) -> None:
        """Skips all steps before one, after `abort`. Every worker must skip to the same step."""
        self._session.exchanges.abandon(until, self.reports.missed)
        self._exchanges.reset()
        self.input.restart(until)
        self._handle(machine.Jump(until, forgets_last=True))

    def forget_last_step(self) -> None:
        self._handle(Signal.RELEASE)

    def start_at(self, run: int) -> None:
        """Continues at a later step, because this worker has joined a running job."""
        self.run = max(self.run, run)

    def answer_state_requests(self) -> None:
        """Sends this worker's state to peers that have fallen behind. Not during a step."""
        if self._session.state_requests and not self.step.sums.is_lost:
            self.state.serve()

    @property
    def run(self) -> int:
        """The number of the step in progress, or else of the next one."""
        return self.step.number

    @run.setter
    def run(self, number: int) -> None:
        self._handle(machine.Jump(number))

    @property
    def share(self) -> float:
        """The fraction of the last step's batch that this worker has computed."""
        return self._share_in(self.step)

    @property
    def is_running(self) -> bool:
        return self.step.phase is Phase.RUNNING

    @property
    def last_plans(self) -> list[ExchangePlan]:
        return self._exchanges.last_plans

    @property
    def runs_done(self) -> tuple[int, int]:
        return self.run, self._computed

    @property
    def is_ahead(self) -> bool:
        """Whether this worker's variables are not those of its step, so that it skips steps."""
        return self.state.skips_step or self.state.lacks_state or self.state.skips_hooks

    @property
    def is_reliable(self) -> bool:
        """Whether other workers may copy what this worker's callbacks have assigned."""
        return not (self.is_ahead or self.state.lacks_script_state)

    def replays(self, run: int) -> bool:
        """Returns whether a later step is certain not to be computed."""
        site, started = self.step.site, self._session.started
        if run < max(self.state.resume_at, started.run - 1 if started else 0):
            return True
        if site is None or site.unlike_replay or site.outputs is None:
            return False
        return self._session.exchanges_of(run) is not None

    def report(self) -> LocalReport:
        outcomes, job = self._session.counts, self._session.config
        return LocalReport(
            worker=job.worker,
            num_workers=job.num_workers,
            rounds=sum(outcomes.values()),
            contributed=outcomes[pb.CONTRIBUTED],
            late=outcomes[pb.LATE],
            replayed=outcomes[pb.REPLAYED] + outcomes[pb.MISSED],
            missed=outcomes[pb.MISSED],
            wall_seconds=self._last_end - self._first_end,
            nonfinite=self._exchanges.nonfinite_rounds,
        )

    # The driver.

    def _handle(self, event: machine.Event) -> Step:
        """Advances the state machine and executes its actions; returns the step after those."""
        with self._lock:
            before = self.step
            self.step, actions = machine.advance(before, event)
            if before.previous is not None:
                self._changed.notify_all()
        for action in actions:
            self._execute(action, before)
        return self.step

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
            case Action.CHECK_READERS if step.site is not None:
                # A reader registers and then looks for a deferred update. Checking only after the
                # update is visible ensures that one of the two threads applies it.
                updated = step.site.deferral.variables
                self.why_not_deferred = self._outside_reads.why_not_deferred(updated)
                if self.why_not_deferred or self.input.is_ending:
                    self.settle()
            case Action.SETTLE:
                self.settle()
            case Action.APPLY:
                self._apply_pending()
            case Action.SEND_LATE:
                self._session.send_late(step.number)
            case Action.CATCH_UP:
                self.state.catch_up()
            case Action.RECOVER:
                self.state.catch_up()
                while not self.state.skips_step:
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
            self.is_cut_short = True
            self.say_once(
                f"the job ended after {over.step} step(s) because worker {over.worker}'s script "
                "finished; further training steps do nothing",
                is_common=False,
            )
            return Round.PAST_END
        if is_past_input:
            return Round.PAST_END
        self.state.prepare(site)
        if self.state.skips_step:
            return Round.RESTORED
        all_reduces = session.exchanges_of(number)
        if all_reduces is None:
            local = site.local_steps
            rests = local is not None and site.outputs is not None and local.rests()
            return Round.RESTING if rests else Round.OPEN
        has_sums = all_reduces == 0 or session.wait_results(number)
        if has_sums is None:
            # The round has reopened, because all workers that completed it have failed.
            return self._check_round(site, is_past_input)
        return Round.CLOSED if has_sums else Round.GONE

    def _pending(self) -> tuple[Step, machine.Deferred]:
        previous = self.step.previous
        assert previous is not None and previous.sums.deferred is not None
        return previous, previous.sums.deferred

    def _apply_pending(self) -> None:
        started = self._clock()
        for number in reversed(range(len(self._pending()[1].plan.buckets))):
            self.pending_part(number)
        previous, update = self._pending()
        if previous.site is not None and not previous.sums.is_lost:
            previous.site.deferral.apply_pending(as_arrays(update.buffers), update.settings)
            self.input.times.add_update(self._clock() - started)
        self.finish_pending()

    def _measure_step(self) -> None:
        now, waited = self._clock(), self._exchanges.wait_seconds - self._waited_before
        seconds = now - self._begun_at - waited
        self.reports.work_seconds = seconds + self.input.times.last_seconds
        self.reports.end_input(seconds)
        self.compilations.end(self.step.mode in _COMPUTING, seconds)
        if self.compilations.is_compiling and self._first_end:
            if advice := self.compilations.take_advice(now - self._first_end):
                self.say_once(advice)

    def _report(self, step: Step) -> None:
        if not (self.reports.is_first or self.reports.has_compiled):
            seconds = self.reports.step_seconds - self.reports.wait_seconds
            self.speed.add(seconds, self._share_in(step))
        report = self.reports.completed(step)
        self._session.finish(report)
        if report.all_reduces:
            self.after_round(report.outcome)

    def _share_in(self, step: Step) -> float:
        """Returns the fraction of a step's batch that this worker has computed."""
        return step.share

    def _send_rest(
        self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]
    ) -> ExchangePlan:
        used = self._used(plan)
        self._exchanges.send(self.step, used, plan, plan.buckets[number:], arrays)
        self._timeline.computed(self.run, self._begun_at)
        return used

    def _used(self, plan: ExchangePlan) -> ExchangePlan:
        """Adapts a traced plan to the step's schedule, and to the shards that are in use."""
        if self.has_schedules:
            # With `AutoPropagation`, only the plan of a deferred update differs from large buckets.
            large = self.large_buckets(plan.specs) or self.plan(plan.specs)
            layered = self.plan(plan.specs) if plan is large else plan
            if layered is not large:
                # The coordinator takes 0 to mean that the step has a single schedule.
                self.reports.extra_slices = max(1, sum(layered.num_slices) - sum(large.num_slices))
            plan = layered if self.step.is_layered else large
        shares = self._session.shares
        return plan if shares is None else shares.shared_out(self.run, plan)
