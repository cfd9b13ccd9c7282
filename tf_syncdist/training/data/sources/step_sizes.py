"""Lets workers with their own batches agree on the size of each step, and on the last step.

Only with the sizes of all pieces can a worker weight its gradient as one process would. The
agreement on the end of per-worker input (`batch_chooser.py`) has no sizes, and treats a worker
without input as lost. It does not import TensorFlow.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.data.order.input_marks import pinned_indices
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session

# One exchange covers this many steps. A larger window saves round trips, but holds more batches.
WINDOW = 8

_SIZES = Collective("sizes of the next batches", pb.WAIT_FOR_ALL, Yields.LAST)
# For workers that replay steps. The index holds the input's key, the epoch and its end step.
_END = Collective("end of the workers' parts", pb.WAIT_FOR_NONE, pinned=64)


class StepSize(NamedTuple):
    """The agreement about one step.

    Attributes:
        examples: The size of the global batch, in which a lost worker counts with the mean of the
            others. `None` if this worker replays the step, and so needs no input.
        is_last: Whether no worker has a piece for another step.
    """

    examples: float | None
    is_last: bool


class _Window(NamedTuple):
    """The result of one exchange.

    Attributes:
        examples: `StepSize.examples` for each step of the window.
        end: The index of the first step for which no worker has read a piece. `None` if a live
            worker has not contributed, as when a lagging worker repeats an exchange.
    """

    examples: Sequence[float]
    end: int | None


class StepSizes:
    """The agreements about one input of `fit`.

    Args:
        session: This worker's session.
        controller: Its step controller.
        key: Identifies the input in the job.
        ends_epochs: Whether every epoch ends with the input.

    Attributes:
        index: The number of steps in this epoch so far.
    """

    def __init__(
        self, session: Session, controller: RunController, key: int, ends_epochs: bool
    ) -> None:
        self._session, self._controller = session, controller
        self._key, self.ends_epochs = key, ends_epochs
        self.begin_epoch(0, 0)

    def begin_epoch(self, epoch: int, index: int) -> None:
        self._epoch, self.index = epoch, index
        self._window: _Window | None = None
        self._has_ended = False

    def next_step(self, look_ahead: Callable[[int], list[int]]) -> StepSize | None:
        """Returns the size of the next step, or `None` if the input has ended on all workers.

        Args:
            look_ahead: Returns the sizes of a number of this worker's next pieces, or of as many as
                it has left.
        """
        if self._has_ended:
            return None
        place = self.index % WINDOW
        if not place:
            self._window = None
        is_needed = self._window is None and self._count_remaining() > 0
        if is_needed and not self._controller.replays(self._controller.run):
            # One more piece shows whether the window's last step is also the last of the pass.
            self._exchange(look_ahead(WINDOW - place + 1))
        remaining = self._count_remaining()
        self._has_ended = remaining <= 1
        if remaining <= 0:
            return None
        self.index += 1
        examples = None if self._window is None else self._window.examples[place]
        return StepSize(examples, self._has_ended)

    def _exchange(self, own_sizes: list[int]) -> None:
        controller, collectives = self._controller, self._session.collectives
        number, place = divmod(self.index, WINDOW)
        sizes = np.zeros(WINDOW + 1)
        sizes[place : place + len(own_sizes)] = own_sizes
        # A collective may name only a step that this worker has reported as complete.
        controller.settle()
        gathered = collectives.all_gather(
            _SIZES.at(controller.run, self._key, self._epoch, number),
            None,
            [(Combination.SUM, sizes), (Combination.LARGEST, self.index + len(own_sizes))],
        )
        assert gathered.totals is not None
        totals, end = gathered.totals
        # The aggregator scales the gradients by the same factor for workers that are absent.
        totals = totals * self._session.config.num_workers / len(gathered.values)
        self._window = _Window(totals.tolist(), None if gathered.skipped else int(end))
        if not gathered.skipped and end <= (number + 1) * WINDOW:
            step = controller.run + int(end) - self.index
            collectives.barrier(_END.at(None, self._key, self._epoch, step))

    def _count_remaining(self) -> float:
        """Returns how many steps are left; any number above 1 if there are several."""
        if self._window is not None and self._window.end is not None:
            return self._window.end - self.index
        ends = {epoch: step for epoch, step in pinned_indices(self._session, _END, self._key)}
        if self._epoch in ends:
            return ends[self._epoch] - self._controller.run
        # The job has forgotten this epoch, so the worker skips its steps in a later one.
        is_forgotten = self.ends_epochs and any(epoch > self._epoch for epoch in ends)
        return 1 if is_forgotten else np.inf
