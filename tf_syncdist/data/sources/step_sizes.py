"""Lets workers with their own batches agree on the size of each step, and on the last step.

Only with the sizes of all pieces can a worker weight its gradient as one process would. The
agreement on the end of per-worker input (`batch_chooser.py`) has no sizes, and treats a worker
without input as lost. It does not import TensorFlow.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.balancing.proportions import holders
from tf_syncdist.data.batches.step_control import StepControl
from tf_syncdist.data.order.input_marks import pinned_indices
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.absent_workers import awaiting_absent
from tf_syncdist.transport.session.session import Session

# One exchange covers this many steps. A larger window saves round trips, but holds more batches.
WINDOW = 8

_SIZES = Collective("sizes of the next batches", pb.WAIT_FOR_ALL, Yields.LAST)
# For workers that replay steps. The index holds the input's key, the epoch and its end step.
_END = Collective("end of the workers' parts", pb.WAIT_FOR_NONE, pinned=64)


class StepSize(NamedTuple):
    """The agreement about one step.

    Attributes:
        examples: The size of the global batch, in which a lost worker counts with its share.
            `None` if this worker replays the step, and so needs no input.
        is_last: Whether no worker has a piece for another step.
    """

    examples: float | None
    is_last: bool


class _Window(NamedTuple):
    """The result of one exchange.

    Attributes:
        number: The number of the window. It follows from the job's step, so that workers meet in
            the same exchange even if they have begun the epoch at different steps.
        examples: `StepSize.examples` for each step of the window.
        end: The first step for which no worker has read a piece. It is infinite if the job has
            passed the exchange, and a lagging worker has repeated it alone.
    """

    number: int
    examples: Sequence[float]
    end: float


class StepSizes:
    """The agreements about one input of `fit`.

    Args:
        session: This worker's session.
        controller: Its step controller.
        key: Identifies the input in the job.
        ends_epochs: Whether every epoch ends with the input.
        is_head: Whether the input is only the head of a pass; see `trial_split.py`.

    Attributes:
        index: The number of steps in this epoch so far.
    """

    def __init__(
        self,
        session: Session,
        controller: StepControl,
        key: int,
        ends_epochs: bool,
        is_head: bool = False,
    ) -> None:
        self._session, self._controller = session, controller
        self._key, self.ends_epochs, self.is_head = key, ends_epochs, is_head
        # The end step of each epoch, and the job state from which they were read.
        self._ends: dict[int, int] = {}
        self._state_of_ends: pb.JobState | None = None
        self.begin_epoch(0, 0)

    def begin_epoch(self, epoch: int, index: int) -> None:
        # The head has an end of its own, so it counts as an epoch before the rest of its pass.
        self._epoch, self.index = 2 * epoch + (not self.is_head), index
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
        step = self._controller.run
        number, place = divmod(step, WINDOW)
        if self._window is not None and self._window.number != number:
            self._window = None
        is_needed = self._window is None and step < self._end(step)
        if is_needed and not self._controller.replays(step):
            # One more piece shows whether the window's last step is also the last of the pass.
            self._window = self._exchange(step, look_ahead(WINDOW - place + 1))
        end = self._end(step)
        self._has_ended = end <= step + 1
        if end <= step:
            return None
        self.index += 1
        examples = None if self._window is None else self._window.examples[place]
        return StepSize(examples, self._has_ended)

    def _exchange(self, step: int, own_sizes: list[int]) -> _Window:
        collectives = self._session.collectives
        number, place = divmod(step, WINDOW)
        sizes = np.zeros(WINDOW + 1)
        sizes[place : place + len(own_sizes)] = own_sizes
        exchange, config = _SIZES.at(step, self._key, self._epoch, number), self._session.config
        if config.waits_for_absent:
            among = holders(self._session.worker_shares, config.num_workers)
            exchange = dataclasses.replace(exchange, wait=pb.WAIT_FOR_ABSENT, among=among)
        # A collective may name only a step that this worker has reported as complete.
        with self._controller.up_to_date(), awaiting_absent(self._session):
            gathered = collectives.all_gather(
                exchange,
                None,
                [(Combination.SUM, sizes), (Combination.LARGEST, step + len(own_sizes))],
            )
        assert gathered.totals is not None
        (totals, end), present = gathered.totals, len(gathered.values)
        end = float(end) if present > len(gathered.skipped) else math.inf
        if end <= (number + 1) * WINDOW:
            collectives.barrier(_END.at(None, self._key, self._epoch, int(end)))
        # The aggregator scales the gradients by the same factor for workers that are absent.
        shares = self._session.worker_shares or (1,) * config.num_workers
        of_present = sum(shares[worker] for worker in gathered.values)
        return _Window(number, (totals * sum(shares) / max(of_present, 1)).tolist(), end)

    def _end(self, step: int) -> float:
        """Returns the first step after this pass, or a lower bound above `step + 1`."""
        if (state := self._session.job_state.message) is not self._state_of_ends:
            # After a split brain, the majority's end is the first one in the job state.
            marks = reversed([*pinned_indices(self._session, _END, self._key)])
            self._ends, self._state_of_ends = {epoch: end for epoch, end in marks}, state
        if self._epoch in self._ends:
            return self._ends[self._epoch]
        if self.ends_epochs and max(self._ends, default=0) > self._epoch:
            # The job has forgotten this epoch, so the worker skips its steps in a later one.
            return step + 1
        return math.inf if self._window is None else self._window.end
