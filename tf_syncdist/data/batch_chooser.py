"""Decides for each step whether a worker reads a batch, and detects the end of its input."""

import dataclasses
import enum
from collections.abc import Callable

from tf_syncdist.data.batches.step_control import StepControl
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
    """

    session: Session
    controller: StepControl
    ends: bool
    alike: bool
    skips: bool
    is_short: Callable[[], bool] = bool
    must_read: Callable[[int], bool] = lambda index: False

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

    def begin_pass(self) -> int:
        """Starts a new pass over the input; returns its ID, which is its first step."""
        passes = self.controller.input
        if self.ends:
            # The job may wait for this worker's last step before it starts the pass.
            self.controller.settle()
        self._was_read, self._is_read, self._is_behind = self._is_read, False, False
        self._first_step = self.controller.run if self._first_step is None else 0
        self._has_padded = False
        return passes.begin_pass(self.controller.run)

    def choose(self, begin: int, index: int, has_read: bool = True) -> Choice:
        """Decides whether to read the next batch, reuse the previous one, or end the pass.

        Args:
            begin: First step of the current pass over the input.
            index: Index of the batch within the pass.
            has_read: Whether a previous batch is available for reuse.
        """
        # A custom loop may take several steps per batch, so the batch index is only a lower bound.
        step = max(max(begin, self._first_step or 0) + index, self.controller.run)
        self._place, self._is_in_step = (begin, step), step == begin + index
        if self.ends and not self.session.enter_step(begin, step):
            self.controller.end_input()
            return Choice.END
        patience = _MOST_BEHIND if self.ends and not self._is_behind else 0
        may_skip = self.skips and has_read and self.controller.replays(step + patience)
        self._is_behind = may_skip and not self.must_read(index)
        return Choice.REPEAT if self._is_behind else Choice.READ

    def take(self) -> None:
        """Records that the batch for the step of the last `choose` call is available."""
        if self.ends:
            self.controller.input.has_read(*self._place)

    def find_end(self) -> None:
        """Reports the end of the input early, usually while the last batch is still in use.

        Nothing is reported if the previous pass was abandoned, because the end may belong to that
        pass. Nothing is reported either if the workers' inputs can differ in length: workers with
        more input then take one more step, so that the step count does not depend on read speed.
        """
        if self.alike and self._was_read and self._is_in_step and not self.is_short():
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
        self.controller.end_input()
        input_pass, step = self._place
        self.session.enter_pass(input_pass, end=step, is_common=self.alike and not is_short)
        if self.session.wait_without_input(input_pass, step):
            return False
        if not self.alike:
            self.controller.say_once(
                f"worker {self.session.config.worker} has run out of its own input before the "
                "others. The pass ends as soon as too few workers have batches, so the remaining "
                "examples of the others are not used. Give all workers the same number of "
                'examples, or `repeat()` and set `steps_per_epoch`. See "Input" in '
                "docs/differences.md",
                is_common=False,
            )
        self.take()
        return True
