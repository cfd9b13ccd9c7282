"""Chooses what a worker takes for each run, and finds out where its input ends. No TensorFlow."""

import dataclasses
import enum

from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.transport.session.session import Session

# Where its end is to be found, a worker reads also for runs that it replays, unless it is further
# behind than this.
_MOST_BEHIND = 4


class Choice(enum.IntEnum):
    """What a worker takes for a run: another batch, the one before once more, or nothing."""

    READ = 0
    REPEAT = 1
    END = 2


@dataclasses.dataclass
class BatchChooser:
    """Chooses, run by run, whether a worker reads its input, and finds out where that ends.

    A worker that is behind does not read what it is not going to compute with: a round that is over
    never opens again, so the batch before stands in for the one of a replay.

    Args:
        ends: Whether workers have to agree on the end, because its place is not known.
        alike: Whether the input of all workers has the same length.
        skips: Whether a worker that is behind does without reading; every batch is for one run.
    """

    session: Session
    controller: RunController
    ends: bool
    alike: bool
    skips: bool

    def __post_init__(self) -> None:
        # The pass that is being read, which all workers begin after the same run, and name by it,
        # and the run for which a batch was chosen last.
        self._place = (0, 0)
        # Whether the next run takes the next batch, as far as can be seen.
        self._is_in_step = self._is_behind = False
        # Whether all was read in this pass, and in the one before.
        self._is_read, self._was_read = True, False
        # The run of the first batch. The first pass may be named after an earlier one, if other
        # input was read since.
        self._first_run: int | None = None

    def begin_pass(self) -> int:
        """Begins to read the input anew; returns the name of the pass."""
        passes = self.controller.input
        passes.may_end = passes.may_end or self.ends
        self._was_read, self._is_read, self._is_behind = self._is_read, False, False
        self._first_run = self.controller.run if self._first_run is None else 0
        return passes.begin_pass(self.controller.run)

    def choose(self, begin: int, index: int, has_read: bool = True) -> Choice:
        """Chooses what to take in a pass that has begun with a run, for the batch of that number.

        Args:
            has_read: Whether there is a batch that can be repeated.
        """
        # A custom loop may do several runs with a batch, but no run that is over opens again.
        run = max(max(begin, self._first_run or 0) + index, self.controller.run)
        self._place, self._is_in_step = (begin, run), run == begin + index
        if self.ends and not self.session.enter_run(begin, run):
            return Choice.END
        patience = _MOST_BEHIND if self.ends and not self._is_behind else 0
        self._is_behind = self.skips and has_read and self.controller.replays(run + patience)
        return Choice.REPEAT if self._is_behind else Choice.READ

    def take(self) -> None:
        """Is called when there is the batch that was chosen."""
        if self.ends:
            self.controller.input.has_read(*self._place)

    def find_end(self) -> None:
        """Is called when all is read, most often while the last batch is in use.

        If the pass before was left earlier, it may be the end of that which was found. And where
        workers have more or less input, those that have more do one more run with it, so that it
        does not depend on the speed of reading how many runs there are.
        """
        if self.alike and self._was_read and self._is_in_step:
            self._is_read = True
            input_pass, run = self._place
            self.session.enter_pass(input_pass, end=run + 1, is_common=True)

    def go_on_without(self) -> bool:
        """Is called when there is no batch for a run; returns whether that takes place."""
        self._is_read = True
        input_pass, run = self._place
        self.session.enter_pass(input_pass, end=run, is_common=self.alike)
        if self.session.wait_without_input(input_pass, run):
            return False
        self.take()
        return True
