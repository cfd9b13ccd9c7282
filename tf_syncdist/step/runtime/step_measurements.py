"""Times a worker's steps for its reports, and announces its traces and compilations."""

import contextlib
import weakref
from collections.abc import Callable, Iterator

from tf_syncdist.observability.reports import LocalReport
from tf_syncdist.propagation.slices import Bucket
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.compilations import Compilations
from tf_syncdist.step.runtime.hidden_waits import HiddenWaits
from tf_syncdist.step.runtime.input_passes import InputTimes
from tf_syncdist.step.runtime.interfaces import StepRecord
from tf_syncdist.step.runtime.speed_meter import SpeedMeter
from tf_syncdist.step.runtime.step_exchanges import StepExchanges, StepTimeline
from tf_syncdist.step.runtime.step_machine import Step
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.transport.session.session import Session

_LONG_STALL_SECONDS = 3.0


class StepMeasurements:
    """Receives the moments of each step. The methods for those are listed in their order.

    Attributes:
        compilations: Knows whether a step must be compiled, and how long that takes.
        computed_steps: The number of steps that this worker has computed, and not replayed.
    """

    def __init__(
        self,
        session: Session,
        reports: StepReports,
        exchanges: StepExchanges,
        input_times: InputTimes,
        advise: Callable[[str], None],
        clock: Callable[[], float],
    ) -> None:
        self.compilations, self.speed, self.computed_steps = Compilations(), SpeedMeter(), 0
        self.timeline, self.clock = StepTimeline(session.config.timeline), clock
        self._session, self._reports, self._exchanges = session, reports, exchanges
        self._input_times, self._advise = input_times, advise
        self._hidden_waits = HiddenWaits()
        self._executed: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self._begun_at = self._applied_at = self._first_end = self._last_end = 0.0
        self._waited_before, self._traced_step = 0.0, -1
        self._first_fit: int | None = None
        self._compiled_shares = session.worker_shares

    @contextlib.contextmanager
    def tracing(self, step: int, fit: int) -> Iterator[None]:
        """Returns a context in which to trace a step, so that the job does not see a straggler.

        Such contexts may be nested.
        """
        if step != self._traced_step:
            self._traced_step = step
            self._announce_compilation(step, fit, is_tracing=True)
        before, started = self.compilations.trace_seconds, self.clock()
        yield
        self.compilations.record_trace(before + self.clock() - started)

    def enter(self) -> None:
        """The graph has its input. The step may still have to wait for its peers."""
        self._input_times.begin_run()
        self._reports.describe_input(has_overflowed=False)

    def record_function(self, site: StepRecord) -> None:
        if site not in self._executed:
            self._executed.add(site)
            self._reports.mark_untypical()

    def begin(self, step: Step, fit: int) -> None:
        self._begun_at, self._waited_before = self.clock(), self._exchanges.wait_seconds
        self.compilations.begin(step.computes)
        if self.compilations.is_compiling:
            self._announce_compilation(step.number, fit)

    def before_part(self) -> float:
        """A bucket of the deferred update is needed. Returns the time, for `after_part`."""
        self.timeline.applied()
        return self.clock()

    def after_part(self, step: Step, previous: int, bucket: Bucket, started: float) -> None:
        if step.is_running:
            self._hidden_waits.add_wait(self.clock() - started)
        self.timeline.applies(previous, bucket)

    def record_applied(self) -> None:
        self.timeline.applied()
        self._applied_at, hidden = self.clock(), self._hidden_waits.take()
        self._reports.add_times(waited=-hidden)
        self._waited_before += hidden

    def record_computed(self, step: int) -> None:
        self.timeline.computed(step, self._begun_at)

    def record_deferral(self) -> None:
        since = max(self._begun_at, self._applied_at)
        self._hidden_waits.add_step(self.clock() - since, since == self._begun_at)

    def end(self, step: Step) -> None:
        self._input_times.end_run()
        self.timeline.applied()
        now, waited = self.clock(), self._exchanges.wait_seconds - self._waited_before
        seconds = now - self._begun_at - waited
        self._reports.end_step(seconds, self._input_times.last_seconds)
        self.compilations.end(step.computes, seconds)
        if self.compilations.is_compiling and self._first_end:
            if advice := self.compilations.take_advice(now - self._first_end):
                self._advise(advice)

    def complete(self, step: Step) -> None:
        """The step counts, because no restored state contains it."""
        self.computed_steps += step.computes
        self._reports.record_compilation(self.compilations.is_compiling)
        self._last_end = self.clock()
        self._first_end = self._first_end or self._last_end

    def record_speed(self, step: Step) -> None:
        self.speed.add(self._reports.typical_seconds, step.share)

    def local_report(self) -> LocalReport:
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

    def _announce_compilation(self, step: int, fit: int, is_tracing: bool = False) -> None:
        """Sends the message on which `aggregation/rounds/compiling_workers.py` decides."""
        session = self._session
        if self._first_fit is None and not is_tracing:
            self._first_fit = fit
        # In the `fit` that it has rejoined, a restarted worker repeats its peers' compilations.
        has_rejoined = session.started is not None and session.started.in_progress
        seconds = self.compilations.max_wait_seconds(session.config.timeout_seconds, is_tracing)
        if has_rejoined and self._first_fit in (None, fit):
            seconds = 0.0
        session.exchanges.send_compiling(step, seconds)
        before, self._compiled_shares = self._compiled_shares, session.worker_shares
        stall = self.compilations.new_size_seconds
        if session.worker_shares != before and stall >= _LONG_STALL_SECONDS:
            self._advise(
                f"training pauses for about {stall:.0f} s, because the step is traced or compiled "
                "for the new size of a worker's part. That happens once for each size"
            )
