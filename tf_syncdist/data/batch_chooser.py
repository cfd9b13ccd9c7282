"""Decides for each step whether a worker reads a batch, and detects the end of its input."""

import contextlib
import dataclasses
import enum
from collections.abc import Callable

from tf_syncdist.data import input_warnings
from tf_syncdist.data.batches.step_control import StepControl
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session

# With input of unknown length, a worker reads batches even for replayed steps in order to find the
# end, unless it lags by more than this number of steps.
_MOST_BEHIND = 4


class Choice(enum.IntEnum):
    """The input action for a step: read a new batch, reuse the previous one, or end the input."""

    READ = 0
    REPEAT = 1
    END = 2


@dataclasses.dataclass
class BatchChooser:
    """Decides for each step whether a worker reads a batch, and reports where its input ends.

    A lagging worker applies the stored results of completed rounds without computing. It reuses its
    previous batch as a placeholder for these steps, instead of reading new ones.

    Args:
        ends: Whether the input's length is unknown, so that workers must agree on its end.
        alike: Whether the input has the same length on all workers.
        skips: Whether a lagging worker may skip reading. Requires one step per batch.
        is_short: Returns at the end of the input whether other workers have a piece for one more
            step, as with backup workers. This worker then repeats its last piece in that step.
        must_read: Returns whether a lagging worker needs the batch with an index all the same,
            because the random numbers of later passes depend on it.
        is_loop: Whether a custom loop reads the input, which need not take steps with it.
        pads_with_empty: Whether a worker whose own input has ended gets empty batches, and counts
            as zeros, as a custom loop expects. Otherwise the sums are the other workers' mean.
        key: Identifies the input, if the workers must count the same batches in each pass.
    """

    session: Session
    controller: StepControl
    ends: bool
    alike: bool
    skips: bool
    is_short: Callable[[], bool] = bool
    must_read: Callable[[int], bool] = lambda index: False
    is_loop: bool = False
    pads_with_empty: bool = False
    key: int | None = None

    def __post_init__(self) -> None:
        # The ID of the current pass over the input (its first step, the same on all workers), and
        # the last step for which a batch was chosen.
        self._place = (0, 0)
        # Whether steps and batches correspond one to one so far, and whether this worker lags.
        self._is_in_step = self._is_behind = False
        # Whether the current and the previous pass were read to the end.
        self._is_read, self._was_read = True, False
        # The step of the first batch. The first pass's ID may be an earlier step, if another
        # dataset was read in between.
        self._first_step: int | None = None
        self._has_padded = False
        # What has been read in this pass, and whether that is known to be all.
        self._length, self._has_checked_end = pb.PassLength(), False
        # This worker's step when it began the pass.
        self._began = 0
        # Set while the pass only interrupts another one; see `InputPasses.interruption`.
        self._interruption: object | None = None

    def begin_pass(self) -> int:
        """Starts a new pass over the input; returns its ID, which is its first step."""
        # The job may wait for this worker's last step before it starts a finite pass.
        with self.controller.up_to_date() if self.ends else contextlib.nullcontext():
            return self._begin_pass()

    def _begin_pass(self) -> int:
        passes = self.controller.input
        self._was_read, self._is_read, self._is_behind = self._is_read, False, False
        self._first_step = self.controller.run if self._first_step is None else 0
        self._has_padded = self._has_checked_end = False
        self._length, self._began = pb.PassLength(), self.controller.run
        if self.is_loop:
            # A loop within a `tf.function` creates its iterators without calling Python.
            passes.begin_loop(self._began)
            self._interruption = passes.interruption
        return self._began if self._interruption else passes.begin_pass(self._began)

    def choose(self, begin: int, index: int, has_read: bool = True) -> Choice:
        """Decides whether to read the next batch, reuse the previous one, or end the pass.

        Args:
            begin: First step of the current pass over the input.
            index: Index of the batch within the pass.
            has_read: Whether a previous batch is available for reuse.
        """
        passes = self.controller.input
        if self._interruption and passes.has_taken_over(self._interruption):
            self._interruption = None
            passes.begin_pass(self._began)
        if self._interruption:
            self._place = (begin, begin + index)
            return Choice.READ
        if self.is_loop:
            passes.continue_pass(begin)
        # A custom loop may take several steps per batch, so the batch index is only a lower bound.
        step = max(max(begin, self._first_step or 0) + index, self.controller.run)
        self._place, self._is_in_step = (begin, step), step == begin + index
        if self.ends and not self.session.enter_step(begin, step):
            self.controller.deferred.end_input()
            if self._may_be_longer(begin, step):
                self._has_checked_end = True
                return Choice.READ
            self._report_length()
            if self._has_checked_end and not self._length.has_ended:
                # The worker with the shorter input may not have reported its length yet.
                self.session.input_reports.await_error()
            passes.close_pass(begin)
            return Choice.END
        patience = _MOST_BEHIND if self.ends and not self._is_behind else 0
        may_skip = self.skips and has_read and self.controller.replays(step + patience)
        self._is_behind = may_skip and not self.must_read(index)
        return Choice.REPEAT if self._is_behind else Choice.READ

    @property
    def _takes_steps(self) -> bool:
        """Whether the pass matters to the job, unlike that of a loop which only evaluates.

        The job names a pass by its first step, so the end of one without steps would also end the
        next one.
        """
        has_steps = self.controller.step.is_running or self.controller.run > self._began
        return not self.is_loop or (has_steps and not self._interruption)

    def _may_be_longer(self, begin: int, step: int) -> bool:
        """Returns whether one more read must show that the input ends where the job's pass does."""
        if self.key is None or self._length.has_ended or self._is_behind:
            return False
        is_at_end = self.session.job_state.step_of(pb.PASS_ENDS, begin) == step
        return is_at_end and self.session.input_reports.compares_passes

    def _report_length(self) -> None:
        if self.key is not None and self.ends:
            summary = pb.PassSummary(key=self.key, input_pass=self._place[0], length=self._length)
            self.session.input_reports.send_pass(summary)

    def count(self, examples: int) -> None:
        """Records a batch that the input has yielded. `examples` is 0 if its size is unknown."""
        if not self._length.has_ended:
            self._length.batches += 1
            self._length.examples += examples

    def take(self) -> None:
        """Records that the batch for the step of the last `choose` call is available."""
        if self.ends and not self._interruption:
            self.controller.input.has_read(*self._place)

    def find_end(self) -> None:
        """Reports the end of the input early, usually while the last batch is still in use.

        Nothing is reported if the previous pass was abandoned, because the end may belong to that
        pass. Nothing is reported either if the workers' inputs can differ in length.
        """
        is_exact = self.alike and self._was_read and self._is_in_step and not self.is_short()
        if is_exact and self._takes_steps:
            self._is_read = True
            input_pass, step = self._place
            self.session.enter_pass(input_pass, end=step + 1, is_common=True)

    def go_on_without(self, has_read: bool = True) -> bool:
        """Reports that this worker is out of input; returns whether the job still runs the step."""
        self._is_read = True
        is_short = self.is_short() and not self._has_padded
        self._has_padded = True
        if is_short and has_read:
            self.take()
            return True
        input_pass, step = self._place
        if not self._length.has_ended:
            self._length.has_ended = True
            self._report_length()
        if not self._takes_steps:
            if not (has_read or self.alike):
                raise ValueError(input_warnings.no_own_batches(self.session.config.worker))
            return False
        self.controller.deferred.end_input()
        self.controller.input.record_own_end(input_pass, step)
        self.session.enter_pass(
            input_pass,
            end=step,
            is_common=self.alike and not is_short,
            counts_as_zeros=self.pads_with_empty,
        )
        if self.session.wait_without_input(input_pass, step):
            self.controller.input.close_pass(input_pass)
            return False
        self.take()
        return True
