"""The training runs of one worker as they are executed, and what became of each."""

import copy
import enum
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
from tf_syncdist.step.runtime.common_notices import CommonNotices
from tf_syncdist.step.runtime.hidden_waits import HiddenWaits
from tf_syncdist.step.runtime.hook_position import Hook as Hook
from tf_syncdist.step.runtime.input_passes import InputPasses
from tf_syncdist.step.runtime.interfaces import ScriptStore as ScriptStore
from tf_syncdist.step.runtime.interfaces import StepRecord, VariableStore
from tf_syncdist.step.runtime.outside_reads import OutsideReads
from tf_syncdist.step.runtime.speed_meter import SpeedMeter
from tf_syncdist.step.runtime.state_sync import StateSync
from tf_syncdist.step.runtime.step_exchanges import RunExchanges, RunTimeline, zeros
from tf_syncdist.step.runtime.step_outcomes import StepEnd, StepOutcomes
from tf_syncdist.transport.session.session import Session


class Mode(enum.IntEnum):
    """What a run does; the graph branches on it.

    Where updates are made in the next run, that run continues the one before: it applies that one's
    result and computes.
    """

    COMPUTE = 0
    REPLAY = 1
    SKIP = 2
    CONTINUE = 3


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
    """Takes a worker through its runs. TensorFlow's graph calls it; it knows no TensorFlow.

    `cut` cuts the tensors of an exchange, given when the forward pass uses each first if that is
    known.

    Attributes:
        offers_early: Whether parts of an exchange may be offered before all of it is there.
        has_schedules: Whether the job chooses between large buckets and the layered schedule.
        is_layered: Whether the current step uses the latter; always true without that choice.
        share: How much of its last run's batch this worker has computed.
        state: Restores and serves the training state.
        notices: Logs messages once; `say_once` is its method.
        speed: Measures this worker's speed.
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
        self.run, self.share = 0, 0.0
        self.error: BaseException | None = None
        self.is_running = False
        self._session = session
        self.state = StateSync(session, store, self, on_notice)
        self.notices = CommonNotices(session, on_notice)
        self.say_once = self.notices.say_once
        self._exchanges = RunExchanges(session, nonfinite)
        self.input = InputPasses(session)
        self.speed = SpeedMeter()
        self._outcomes = StepOutcomes()
        self.after_round: Callable[[int], None] = lambda outcome: None
        self._executed: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self.has_schedules, self.is_layered = has_schedules, True
        self._outside_reads, self._hidden_waits = OutsideReads(), HiddenWaits()
        self.why_not_deferred = ""
        # The functions of which it was said that they are executed whole.
        self._explained: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self.offers_early = overlaps and not self._exchanges.looks
        self._cut = cut
        self._on_begin = on_begin
        self._on_notice = on_notice
        self._clock = clock
        session.on_state_request = self.answer_state_requests
        self._plans: dict[tuple, ExchangePlan] = {}
        self._large_buckets: dict[tuple, ExchangePlan | None] = {}
        self._mode = Mode.COMPUTE
        self._timeline = RunTimeline(session.config.timeline)
        self._begun_at = self._applied_at = self._sent_at = 0.0
        # The run whose update waits for the next one.
        self._pending: RunExchanges | None = None
        # Whoever reads a variable, and makes the pending update first, may be on any thread.
        self._lock = threading.Condition()
        self._settles = False
        self._is_past_end = self._is_idle = False
        self._computed = 0
        self._first_end = self._last_end = 0.0

    def plan(
        self, specs: Sequence[TensorSpec], priorities: Sequence[int] | None = None
    ) -> ExchangePlan:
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

    # Called by the graph, in this order.

    def begin(self, site: StepRecord, *shares: float) -> Mode:
        """Decides what a run does.

        `shares` say how much of the batch each device has, if that is not the same for all.
        """
        self.input.times.begin_run()
        with remember_first_error(self):
            self._on_begin()
            self.state.record_step(site)
            self._session.begin_run()
            if site not in self._executed:
                self._executed.add(site)
                self._session.is_first_step = True
            self._exchanges.begin(self.run, site)
            self.answer_state_requests()
            # Another thread may apply the update at any time.
            if (pending := self._pending) is not None and pending.site is not site:
                self.settle()
            self._is_past_end = self.input.is_past(self.run)
            if not self._is_past_end:
                self.input.leave_ended(self.run)
            mode = self._decide(site)
            # A worker without examples has nothing to compute, and gives zeros in a replay.
            has_nothing = not sum(shares or [1]) and site.may_give_zeros
            # Only a computed step applies the deferred update itself.
            if (mode is not Mode.COMPUTE or has_nothing) and self._pending is not None:
                self.settle()
                mode = self._decide(site)
            self.is_layered = not self.has_schedules or self._session.job_state.is_layered(self.run)
            self._begun_at = self._clock()
            self._exchanges.gives = mode is Mode.COMPUTE
            self.share = float(sum(shares or [1])) if mode is Mode.COMPUTE else 0.0
            self._is_idle = mode is Mode.COMPUTE and has_nothing
            if self._is_idle:
                mode = Mode.REPLAY
            elif mode is Mode.COMPUTE:
                self._session.compute(self.run)
            elif mode is Mode.REPLAY and site.unlike_replay:
                self._explain(site)
                mode = Mode.COMPUTE
            self._mode = mode
            # Another thread may be looking at a variable just now.
            with self._lock:
                self.is_running = True
                continues = mode is Mode.COMPUTE and self._pending is not None
            return Mode.CONTINUE if continues else mode

    def set_weight(self, weight: float) -> None:
        """Declares by what this worker has multiplied its values for the next all-reduce.

        Each slice of the result is then a mean by the weights of its contributors, times N. The
        graph must call this before it offers any of those values.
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
        """Gives this worker's values for one bucket of the next exchange, as soon as it has them.

        A tensor that travels by rows is two arrays: the numbers of the rows, and the rows.
        """
        with remember_first_error(self):
            self._exchanges.send(self._used(plan), plan, plan.buckets[number : number + 1], arrays)

    def exchange_last(
        self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]
    ) -> list[np.ndarray]:
        """Gives the values from this bucket on, and returns the result of the exchange."""
        with remember_first_error(self):
            used = self._used(plan)
            self._exchanges.send(used, plan, plan.buckets[number:], arrays)
            self._timeline.computed(self.run, self._begun_at)
            found = self._exchanges.receive(used)
            self._timeline.applies(self.run)
            return found

    def offer_last(self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
        """Gives the values from this bucket on; the result is applied in the next run.

        Before the values are a learning rate and a step, which the update needs besides.
        """
        settings, arrays = arrays[:2], arrays[2:]
        with remember_first_error(self):
            used = self._used(plan)
            self._exchanges.send(used, plan, plan.buckets[number:], arrays)
            # TensorFlow may use the memory of the settings again.
            self._exchanges.leave(used, [np.array(s) for s in settings])
            self._sent_at = self._clock()
            since = max(self._begun_at, self._applied_at)
            self._hidden_waits.add_step(self._sent_at - since, since == self._begun_at)
            self._timeline.computed(self.run, self._begun_at)

    # Called by the graph of a run that continues the one before, in this order.

    def pending_settings(self) -> list[np.ndarray]:
        with remember_first_error(self):
            return self._pending.settings

    def pending_part(self, number: int) -> list[np.ndarray]:
        with remember_first_error(self):
            self._timeline.applied()
            started = self._clock()
            found = self._pending.receive_part(number)
            if self.is_running:
                self._hidden_waits.add_wait(self._clock() - started)
            self._timeline.applies(self._pending.run, self._pending.plan.buckets[number])
            return found

    def finish_pending(self) -> None:
        with remember_first_error(self):
            self._timeline.applied()
            with self._lock:
                pending, self._pending = self._pending, None
                self._lock.notify_all()
            self._applied_at, session = self._clock(), self._session
            session.wait_seconds = max(0.0, session.wait_seconds - self._hidden_waits.take())
            if pending.lost:
                # What this run computes begins with nonsense, so it goes to nobody. Another state
                # takes its place when all of it is done, and not while it still writes.
                self._exchanges.lost, self._exchanges.gives = True, False
            else:
                self._report_step(pending.run, pending.ended)

    def keep_unless_known(self, flags: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Keeps back values that are not finite if the others go on as if all were.

        `flags` are this worker's and the sum of those that were in time.
        """
        own, total = flags
        with remember_first_error(self):
            if np.any(own) and not np.any(total):
                self._exchanges.withhold()
            return [total]

    def stored(self, plan: ExchangePlan) -> list[np.ndarray]:
        with remember_first_error(self):
            used = self._used(plan)
            if self._is_idle:
                self._exchanges.send(used, plan, plan.buckets, zeros(plan))
            return self._exchanges.receive(used)

    def finish(self, site: StepRecord, outputs: Sequence[np.ndarray] | None) -> None:
        """Ends a run. `outputs` are kept for later replays of the site."""
        with remember_first_error(self):
            self.is_running = False
            self.input.times.end_run()
            self._timeline.applied()
            if self._is_past_end:
                return
            state = self.state
            if self._exchanges.lost or self._session.exchanges.is_void:
                state.catch_up()
                while not state.skips_step:
                    # Only the run before is in that state. This one is left to the others.
                    self._session.send_late(self.run)
                    self._session.wait_over(self.run)
                    state.catch_up()
            elif self._session.exchanges.differs and not self.is_ahead:
                state.follow_majority()
            if state.skips_step:
                self.run += 1
                return
            computed = self._mode is Mode.COMPUTE
            if computed:
                site.outputs = None if outputs is None else [np.array(o) for o in outputs]
                self._computed += 1
            ended = self._exchanges.ended
            if site.local_steps is not None:
                site.local_steps.note(computed, ended.all_reduces > 0, ended.used_fraction >= 0.5)
            # A thread that reads ahead may give this worker's state as soon as the run is finished.
            done, self.run = self.run, self.run + 1
            if self._exchanges.settings is None:
                self._report_step(done, ended)
            else:
                self._pending = copy.copy(self._exchanges)
                self.why_not_deferred = ""
                if why_not := self._outside_reads.why_not_deferred(site.deferral.variables):
                    self.explain_no_overlap(why_not)
                if why_not or self.input.is_ending or not self.is_layered:
                    self.settle()
            self._last_end = self._clock()
            self._first_end = self._first_end or self._last_end

    # Called from outside of runs.

    def settle(self) -> None:
        """Makes the update that waits for the next run, if there is one; does nothing in a run."""
        if self._pending is None or self.error is not None:
            return
        with remember_first_error(self), self._lock:
            pending = self._pending
            if pending is None or self.is_running or self._settles:
                return
            self._settles = True
            started = self._clock()
            try:
                for number in reversed(range(len(pending.plan.buckets))):
                    self.pending_part(number)
                if not pending.lost:
                    pending.site.deferral.apply_pending(pending.results, pending.settings)
                    self.input.times.add_update(self._clock() - started)
                    self.finish_pending()
            finally:
                self._settles = False
            if pending.lost:
                self.state.catch_up()

    def update_at_once(self, variable: Any, why: str) -> None:
        """Stops deferring the updates of a variable, and returns when it is up to date."""
        self._outside_reads.add(variable, why)
        pending = self._pending
        if pending is None or id(variable) not in pending.site.deferral.variables:
            return

        def is_free() -> bool:
            return self._pending is not pending or not self.is_running or self.error is not None

        with self._lock:
            # A step that is running applies the update on another thread.
            if not self._lock.wait_for(is_free, self._session.config.timeout_seconds):
                raise WaitTimeoutError(
                    f"The previous step's update was not applied in time, and {why}. Pass "
                    "`propagation=FifoPropagation()`, which does not defer updates."
                )
        self.settle()

    def end_input(self) -> None:
        """Stops deferring updates until the next pass, because this one's input is ending.

        The job decides where a pass ends from the steps that its workers have completed.
        """
        self.input.is_ending = True
        self.settle()

    def explain_no_overlap(self, why: str) -> None:
        """Records why an update is not deferred."""
        self.why_not_deferred = why

    def drop_deferred_update(self) -> None:
        """Discards the deferred update, because a restored state contains it."""
        self._pending = None

    def is_pending(self, variable: int) -> bool:
        pending = None if self.is_running else self._pending
        return pending is not None and variable in pending.site.deferral.variables

    @property
    def last_plans(self) -> list[ExchangePlan]:
        """The all-reduces of the last step that had any."""
        return self._exchanges.last_plans

    @property
    def is_in_last_sum(self) -> bool:
        """Whether the result of the last all-reduce contains any of this worker's values."""
        return self._exchanges.is_in_last_sum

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
        """Returns whether a coming run is surely not going to be computed."""
        site, started = self._exchanges.site, self._session.started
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

    def answer_state_requests(self) -> None:
        """Gives this worker's variables to workers that fell too far behind.

        Not while a run updates them. A worker that skips runs holds the state after these.
        """
        if self._session.state_requests and not self._exchanges.lost:
            self.state.serve()

    def abort(self) -> None:
        """Drops the step in progress and any deferred update, because a `fit` has failed."""
        with self._lock:
            self.error, self.is_running = None, False
            self._pending = None
            self._lock.notify_all()
            self.state.freeze(False)

    def abandon(self, until: int) -> None:
        """Skips all steps before one, after `abort`. Every worker must skip to the same step."""
        self._session.exchanges.abandon(until)
        self._exchanges.begin(until, None)
        self.input.restart(until)
        self.run = until

    def forget_last_step(self) -> None:
        """Releases the last step's function, and so its variables, because a `fit` has ended."""
        self._exchanges.site = None

    def start_at(self, run: int) -> None:
        """Counts this worker's runs from a later one: it has come while the job was in progress."""
        self.run = max(self.run, run)

    # How.

    def _report_step(self, step: int, end: StepEnd) -> None:
        session = self._session
        if not session.is_first_step:
            self.speed.add(session.step_seconds - session.wait_seconds, self.share)
        outcome = self._outcomes.next(end)
        used_fraction = end.used_fraction if end.is_partly_used else None
        session.finish(step, end.all_reduces, outcome, end.nonfinite, used_fraction)
        if end.all_reduces:
            self.after_round(outcome)

    def _used(self, plan: ExchangePlan) -> ExchangePlan:
        """Returns how an exchange travels now, of which a trace knows how it may."""
        if self.has_schedules:
            # With `AutoPropagation`, only the plan of a deferred update differs from large buckets.
            large = self.large_buckets(plan.specs) or self.plan(plan.specs)
            layered = self.plan(plan.specs) if plan is large else plan
            if layered is not large:
                # The coordinator takes 0 to mean that the step has a single schedule.
                self._session.extra_slices = max(1, sum(layered.num_slices) - sum(large.num_slices))
            plan = layered if self.is_layered else large
        shares = self._session.shares
        return plan if shares is None else shares.shared_out(self.run, plan)

    def _decide(self, site: StepRecord) -> Mode:
        over = self._session.job_state.job_over
        if over is not None and self.run >= over.step:
            self._is_past_end = True
            self.say_once(
                f"the job ended after {over.step} step(s) because worker {over.worker}'s script "
                "finished; further training steps do nothing",
                is_common=False,
            )
        if self._is_past_end:
            return Mode.SKIP
        self.state.prepare(site)
        if self.state.skips_step:
            return Mode.SKIP
        if self._session.exchanges_of(self.run) is None:
            local = site.local_steps
            rests = local is not None and site.outputs is not None and local.rests()
            return Mode.REPLAY if rests else Mode.COMPUTE
        there = self._session.exchanges_of(self.run) == 0 or self._session.wait_results(self.run)
        if there is False:
            self.state.catch_up()
        if not there:
            return self._decide(site)
        return Mode.COMPUTE if site.outputs is None else Mode.REPLAY

    def _explain(self, site: StepRecord) -> None:
        if site not in self._explained:
            self._explained.add(site)
            self._on_notice(
                f"worker {self._session.config.worker} executes the whole training function when "
                "it replays completed steps, so it will catch up more slowly. It cannot skip the "
                f"computation because {site.unlike_replay}"
            )
