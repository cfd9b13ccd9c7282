"""Implements `worker_shares="auto"` for a `fit` whose input is divided at its source.

The first `fit` starts with equal parts, a later one with the speeds of the previous call, and a
resumed one with the shares of its checkpoint. If all workers with a share are lost, the steps have
no examples until the shares can change.
"""

import dataclasses
import math

from tf_syncdist.balancing.proportions import Shares, holders
from tf_syncdist.data.input_plan import ChangeLimit
from tf_syncdist.errors import ServiceError
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.strategies.replica_input import share_choice
from tf_syncdist.strategies.replica_input.memory_guard import MemoryGuard
from tf_syncdist.strategies.replica_input.share_agreement import agree_on_shares
from tf_syncdist.strategies.replica_input.share_choice import Occasion, ShareChoice, WorkerStatus
from tf_syncdist.strategies.replica_input.share_messages import describe_change, named
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_MIXED_PASS = (
    "The input continues across epochs, so the new parts may repeat or leave out some examples of "
    "the current pass"
)


@dataclasses.dataclass
class RefillCost:
    """What a worker has measured with a private cache, which new shares would have to fill again.

    Attributes:
        seconds: The longest time that it has waited for input in one epoch.
        epoch_steps: The length of the last epoch.
    """

    seconds: float = 0.0
    epoch_steps: int = 0


class AutoShares:
    """Chooses the shares for one `fit`, and logs their changes.

    Args:
        worker: This worker.
        call: The `fit`.
        min_fraction: The smallest fraction of a batch that a worker with a share may get.
        memory: Knows the largest one.
        refill: Is updated after each epoch, if the input has a private cache.
    """

    def __init__(
        self,
        worker: Worker,
        call: KerasCall,
        min_fraction: float,
        memory: MemoryGuard,
        refill: RefillCost | None,
    ) -> None:
        self._worker, self._call, self._fit = worker, call, worker.fit
        self._min_fraction, self._memory, self._refill = min_fraction, memory, refill
        # The length of the last epoch, or else what is known of it in advance.
        self._epoch_steps = call.arguments.get("steps_per_epoch") or math.inf
        self._choice = ShareChoice()
        self._has_begun = False
        # The step and the total time waited for input at the start of the epoch.
        self._epoch_start = (0, 0.0)

    @property
    def knows_speeds(self) -> bool:
        return self._choice.knows_speeds

    @property
    def head_steps(self) -> int:
        """The length of the first pass's head, which a rejoining worker learns with the shares."""
        return self._choice.head_steps

    @head_steps.setter
    def head_steps(self, steps: int) -> None:
        self._choice = self._choice._replace(head_steps=steps)

    def begin_epoch(self, epoch: int, current: Shares, limit: ChangeLimit, step: int = 0) -> Shares:
        """Returns the shares for an epoch, which a resumed job may begin at a later `step`."""
        controller, refill = self._worker.controller, self._refill or RefillCost()
        occasion = Occasion(
            self._min_fraction,
            # At the start of a `fit`, the times are those of the previous call.
            ends_epoch=self._has_begun,
            remaining_steps=self._remaining_steps(epoch),
            follows_speeds=not limit.why,
            follows_members=limit.follows_members,
        )
        self._agree(epoch, current, occasion, refill.seconds)
        self._epoch_start = controller.run, controller.input.times.totals[0]
        # A resumed job that keeps the shares of its checkpoint logs them, but mixes no pass.
        mixes_pass = limit.mixes_pass and self._choice.shares != current
        self._report(epoch, step, limit._replace(mixes_pass=mixes_pass))
        return self._choice.shares

    def after_trial(self, step: int, current: Shares) -> Shares:
        """Returns the shares after the first steps."""
        epoch, self.head_steps = self._call.first_epoch, step
        remaining = self._remaining_steps(epoch) - step
        occasion = Occasion(self._min_fraction, is_early=True, remaining_steps=remaining)
        self._agree(epoch, current, occasion, refill_seconds=0.0)
        self._report(epoch, step, ChangeLimit())
        return self._choice.shares

    def end_epoch(self) -> None:
        controller, (step, waited) = self._worker.controller, self._epoch_start
        self._epoch_steps = max(controller.run - step, 1)
        if (refill := self._refill) is not None:
            refill.seconds = max(refill.seconds, controller.input.times.totals[0] - waited)
            refill.epoch_steps = controller.run - step

    def _remaining_steps(self, epoch: int) -> float:
        # An earlier `fit` may have filled the cache, and knows the length of an epoch.
        steps = (self._refill and self._refill.epoch_steps) or self._epoch_steps
        return float((self._call.arguments.get("epochs", 1) - epoch) * steps)

    def _agree(
        self, epoch: int, current: Shares, occasion: Occasion, refill_seconds: float
    ) -> None:
        worker, controller = self._worker, self._worker.controller
        last = self._choice._replace(shares=current, present=())

        def choose(statuses: dict[int, WorkerStatus]) -> ShareChoice:
            return share_choice.choose(last, statuses, worker.role.num_workers, occasion)

        starts_together = not (self._has_begun or self._call.input_start.is_late)
        with controller.up_to_date():
            is_awaited = starts_together or controller.step.is_in_last_sum
        status = WorkerStatus(
            controller.measurements.speed.batch_seconds,
            is_awaited,
            refill_seconds,
            controller.measurements.compilations.new_size_seconds,
            self._memory.max_fraction,
        )
        place = (self._fit, epoch)
        self._choice = agree_on_shares(worker.session, controller, place, status, choose) or last
        self._has_begun = True

    def _report(self, epoch: int, step: int, limit: ChangeLimit) -> None:
        worker, choice, count = self._worker, self._choice, self._worker.role.num_workers
        before = worker.session.worker_shares
        now = holders(choice.shares, count)
        if limit.is_permanent and choice.present and {*choice.present}.isdisjoint(now):
            raise ServiceError(
                f"No connected worker has a share of the batch: {named(now)} left the job, and "
                f"the shares cannot change because {limit.why}. Restart the job; with "
                "tf_syncdist.callbacks.BackupAndRestore, it resumes from the last backup."
            )
        # The chief may be the worker that has left.
        if choice.present[:1] != (worker.role.task_index,) or worker.controller.step.is_ahead:
            return
        if choice.shares != before:
            size = self._call.global_batch_size
            text = describe_change(before, choice.shares, count, (epoch, step), size)
            say(f"{text}. {_MIXED_PASS}" if limit.mixes_pass else text)
