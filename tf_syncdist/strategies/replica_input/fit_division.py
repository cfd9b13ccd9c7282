"""Divides the input of a `fit` again while it trains, if the workers' parts have to change."""

import dataclasses
from collections.abc import Callable

from tf_syncdist.data import input_warnings
from tf_syncdist.data.input_plan import ChangeLimit, InputStart
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.order.input_order import InputParts, Section
from tf_syncdist.data.training_input import ChangeLimits
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.strategies.replica_input.auto_shares import AutoShares
from tf_syncdist.tf_internals import epoch_iterators
from tf_syncdist.worker.worker import Worker

# The job warns if it uses some examples this many times as often as others.
_MAX_IMBALANCE = 1.05


@dataclasses.dataclass(eq=False)
class FitDivision:
    """The workers' parts of the batches of one `fit`.

    Attributes:
        worker: This worker, whose session holds the current shares.
        call: The `fit`.
        parts: The parts into which the input is divided.
        divide: Returns the input for some parts and a start.
        limits: Knows where the shares can change.
        auto: Chooses the shares, unless they are constant.
        has_fixed_parts: Whether to warn if the parts of a source that workers repeat are unequal.
    """

    worker: Worker
    call: KerasCall
    parts: InputParts
    divide: Callable[[InputParts, InputStart], WorkerDataset]
    limits: ChangeLimits
    auto: AutoShares | None
    has_fixed_parts: bool

    _epoch = 0

    @property
    def _dataset(self) -> WorkerDataset:
        dataset: WorkerDataset = epoch_iterators.dataset_of(self.call.epoch_iterator)
        return dataset

    def begin_epoch(self, epoch: int) -> None:
        call, self._epoch = self.call, epoch
        completed = epoch - call.first_epoch
        is_first = completed == call.input_start.epochs
        start = call.input_start if is_first else InputStart(completed, is_late=self._is_behind)
        parts, stored = InputParts(self.worker.session.worker_shares), self._stored_parts()
        if self.auto is not None:
            parts = self._choose(self.auto, start, stored or parts)
        elif stored not in (None, parts) and self.limits.at(start) != ChangeLimit():
            self.worker.say_once(input_warnings.OTHER_PARTS)
        if not is_first:
            # A job that only changes its shares must keep its order, even if seeking is slow.
            start.is_recovery = call.has_own_batches
        if parts.head_steps:
            start = dataclasses.replace(start, steps=start.steps - parts.head_steps)
        self._use(parts, start, is_in_epoch=False)

    def _choose(self, auto: AutoShares, start: InputStart, last: InputParts) -> InputParts:
        limit, count = self.limits.at(start), self.worker.role.num_workers
        auto.head_steps = auto.head_steps or last.head_steps
        shares = auto.begin_epoch(self._epoch, last.shares, limit, start.steps)
        if start.steps:
            return last._replace(shares=shares)
        if auto.head_steps and self.limits.is_endless:
            return InputParts(shares, Section.REST, auto.head_steps)
        is_new = not (start.epochs or shares or auto.knows_speeds)
        has_head = is_new and self.limits.allows_head(count)
        return InputParts(shares, Section.HEAD if has_head else Section.WHOLE)

    def _stored_parts(self) -> InputParts | None:
        """Returns the parts in the checkpoint, if the job has resumed in this epoch."""
        order, count = self.call.order, self.worker.role.num_workers
        if order is None or order.start is None or not self.call.input_start.is_resumed:
            return None
        stored = order.stored_parts
        if order.start[0] != self._epoch or len(stored.shares) not in (0, count):
            return None
        # The sections of a pass matter only to a job that resumes within that pass.
        has_begun = self.call.input_start.steps or self.limits.is_endless
        is_within_pass = has_begun and self.call.has_own_batches
        return stored if is_within_pass else InputParts(stored.shares)

    @property
    def _is_behind(self) -> bool:
        controller = self.worker.controller
        return bool(controller.step.is_ahead or controller.replays(controller.run))

    def _continue_after_head(self) -> None:
        """Lets the epoch continue with the rest of the first pass, and with new shares."""
        head = self._dataset.agreed
        assert self.auto is not None and head is not None
        steps = head.sizes.index
        shares = self.auto.after_trial(steps, self.parts.shares)
        start = InputStart(is_recovery=False)
        parts = InputParts(shares, self.parts.section.rest, steps)
        self._use(parts, start, is_in_epoch=True)
        rest = self._dataset.agreed
        assert rest is not None
        rest.sizes.begin_epoch(self._epoch, steps)
        rest.on_last_step = head.on_last_step

    def _use(self, parts: InputParts, start: InputStart, is_in_epoch: bool) -> None:
        session = self.worker.session
        if parts.shares != session.worker_shares:
            self.worker.controller.reports.mark_untypical()
            session.use_shares(parts.shares)
        if self.call.order is not None:
            self.call.order.parts = parts
        if parts == self.parts:
            return
        self.parts = parts
        self._dataset.release()
        dataset = self.divide(parts, start)
        if parts.section.is_head:
            dataset.on_end = self._continue_after_head
        epoch_iterators.replace_dataset(self.call.epoch_iterator, dataset, is_in_epoch)

    def end_epoch(self) -> None:
        if self.auto is not None:
            self.auto.end_epoch()
        if self.has_fixed_parts and self.call.epoch_iterator is not None:
            assert self._dataset.seeker is not None
            if (ratio := self._dataset.seeker.imbalance()) > _MAX_IMBALANCE:
                self.worker.say_once(input_warnings.unequal_parts(ratio))
                self.has_fixed_parts = False
