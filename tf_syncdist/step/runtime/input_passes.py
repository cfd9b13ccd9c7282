"""Which iteration over the input a worker's runs belong to, and how long they wait for it."""

import collections
import time

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.transport.session.session import Session

# Fetching a batch that is ready, and calling the step, can take this long.
_OVERHEAD_SECONDS = 0.002
# At the start of an epoch, tf.data can take this long to start even a pipeline of small arrays.
_START_SECONDS = 0.1


class InputTimes:
    """Measures how long steps take, and how much of that is waiting for their input.

    Where a function reads its input itself, nobody sees it wait: it is the time between two runs.

    Attributes:
        last_seconds: How long the input of the last run was waited for.
    """

    def __init__(self, reports: StepReports) -> None:
        self._reports = reports
        self._told: float | None = None
        self._since = self._began = self._update_seconds = 0.0
        self._waited = self._all = self.last_seconds = 0.0

    @property
    def totals(self) -> tuple[float, float]:
        """The seconds that all steps so far have waited for input, and have taken in all."""
        return self._waited, self._all

    def waited(self, seconds: float) -> None:
        """Is told how long the input of the next run was waited for, if somebody knows."""
        self._told = (self._told or 0.0) + seconds

    def add_update(self, seconds: float) -> None:
        """Records a deferred update between two steps, which is step time and not input."""
        self._update_seconds += seconds
        self._all += seconds
        self._reports.add_times(step=seconds)

    def pause(self) -> None:
        """Is called when the program does something else before the next run."""
        self._since = 0.0

    def begin_run(self) -> None:
        self._began = time.monotonic()
        reading, self._told = self._told, None
        if not self._since:
            reading = max(0.0, (reading or 0.0) - _START_SECONDS)
        elif reading is None:
            reading = max(0.0, self._began - self._since - self._update_seconds)
        waited = max(0.0, reading - _OVERHEAD_SECONDS)
        self.last_seconds = reading
        self._waited += waited
        self._all += reading
        self._reports.add_times(step=reading, reading=waited)

    def end_run(self) -> None:
        self._update_seconds = 0.0
        previous, self._since = self._since, time.monotonic()
        seconds = self._since - self._began
        self._all += seconds
        self._reports.add_times(step=seconds, elapsed=self._since - (previous or self._began))


class InputPasses:
    """Knows of input that was read ahead, and of the pass that is being read.

    Attributes:
        is_ending: Whether this worker has found the end of a pass over input of unknown length.
        interruption: Identifies an iterator that a custom loop has created in the middle of a
            pass, until the next step shows which of the two it trains on.
        times: How long this worker waits for input.
    """

    def __init__(self, session: Session, reports: StepReports) -> None:
        self.is_ending = False
        self.interruption: object | None = None
        self._successor: object | None = None
        self._is_closed = False
        self.times = InputTimes(reports)
        self._session = session
        self._pass: int | None = None
        self._before: int | None = None
        self._read_ahead: collections.deque[tuple[int, int]] = collections.deque()
        # The pass in which this worker's own input has ended, and its first step without a batch.
        self._own_end: tuple[int, int] | None = None

    def begin_input(self, run: int) -> None:
        """Is called where input is read anew; what was agreed about the last one has served."""
        self.times.pause()
        self._read_ahead.clear()
        self.is_ending, self.interruption = False, None
        if self._pass is not None and run > self._pass:
            self._session.enter_pass(self._pass + 1)
            self._before, self._pass = self._pass, None

    def restart(self, run: int) -> None:
        """Leaves all passes after a failed `fit`, in which workers may have entered other ones."""
        self._read_ahead.clear()
        self.is_ending, self.interruption = False, None
        self._before, self._pass = run, None
        self._session.enter_pass(run)

    def forget_passes(self) -> None:
        """Makes the next pass start where the job is, because this worker has skipped passes."""
        self._read_ahead.clear()
        self._before = self._pass = None

    def begin_pass(self, run: int) -> int:
        """Returns the run with which input of unknown length begins; it is the name of the pass."""
        self._pass, self._own_end = self._session.begin_pass(self._before, run), None
        self._is_closed = False
        return self._pass

    def begin_loop(self, run: int) -> None:
        """Like `begin_input` for a custom loop, which may only interrupt a pass to validate."""
        if self._pass is None or self._is_closed or run <= self._pass:
            self.begin_input(run)
        else:
            self.times.pause()
            self.interruption = object()

    def continue_pass(self, input_pass: int) -> None:
        """Records that the loop reads from a pass, which the next step therefore belongs to."""
        if input_pass == self._pass:
            self.interruption = None

    def close_pass(self, input_pass: int) -> None:
        """Records that the iterator of a pass has ended."""
        self._is_closed |= input_pass == self._pass

    def enter_step(self, now: int) -> bool:
        """Records the start of a step; returns whether the input has ended before it."""
        if self.interruption is not None:
            # The loop leaves the interrupted pass, because it trains on its other input.
            self._successor = self.interruption
            self.begin_input(now)
        self.wait_for_others(now)
        if self.is_past(now):
            return True
        self.leave_ended(now)
        return False

    def has_taken_over(self, interruption: object) -> bool:
        """Returns whether a step has followed an `interruption`, and so has left the old pass."""
        return interruption is self._successor

    def has_read(self, input_pass: int, run: int) -> None:
        """Is told of input for a run; where the pass ends may not be known yet."""
        self._read_ahead.append((input_pass, run))

    def record_ending(self) -> None:
        self.is_ending = True

    def record_own_end(self, input_pass: int, step: int) -> None:
        """Records that this worker has no batch from `step` on, although others may have."""
        if self._own_end is None or self._own_end[0] != input_pass:
            self._own_end = input_pass, step

    def wait_for_others(self, now: int) -> None:
        """Lets a round close if this worker has no batch for it, so that it contributes nothing.

        The input cannot ensure that, because a custom loop may take several steps for a batch.
        """
        if self._own_end is not None:
            input_pass, first_step = self._own_end
            if input_pass == self._pass and now >= first_step:
                self._session.wait_without_input(input_pass, now)

    def is_past(self, now: int) -> bool:
        """Returns whether input for this run was read ahead of where it ends for all workers."""
        while self._read_ahead:
            input_pass, run = self._read_ahead[0]
            end = self._session.job_state.step_of(pb.PASS_ENDS, input_pass)
            past = end is not None and end <= now
            if past or run <= now:
                self._read_ahead.popleft()
            if past or run >= now:
                return past
        return False

    def leave_ended(self, now: int) -> None:
        """Leaves the last input, if that has ended before this run.

        Otherwise nobody would wait for the workers that had no more input for it.
        """
        if self._pass is not None:
            end = self._session.job_state.step_of(pb.PASS_ENDS, self._pass)
            if end is not None and end <= now:
                self.begin_input(now)
