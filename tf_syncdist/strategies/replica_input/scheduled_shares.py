"""Follows the job's schedule of shares in a `fit` whose workers slice each global batch."""

from collections.abc import Callable

from tf_syncdist.balancing.proportions import Shares, holders, in_lowest_terms
from tf_syncdist.data.order.input_order import InputParts
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.strategies.replica_input.memory_guard import MemoryGuard
from tf_syncdist.strategies.replica_input.share_follower import ShareFollower
from tf_syncdist.strategies.replica_input.share_messages import describe_change
from tf_syncdist.strategies.replica_input.share_option import ShareOption
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker


class ScheduledShares:
    """Reports this worker's load to the coordinator, and logs and records the changes.

    Args:
        worker: This worker.
        call: The `fit`.
        option: Unless it is automatic, the schedule only says which workers have their share.
        min_fraction: Returns the smallest fraction of a batch of some size that a share may be.
        memory: Knows the largest one.
        batches: The number of batches in a pass; negative if it is endless or unknown.
    """

    def __init__(
        self,
        worker: Worker,
        call: KerasCall,
        option: ShareOption,
        min_fraction: Callable[[int | None], float],
        memory: MemoryGuard,
        batches: int,
    ) -> None:
        self._worker, self._call, self._memory = worker, call, memory
        self._load, self._min_fraction = pb.ShareLoad(), min_fraction
        self._epoch_steps = call.arguments.get("steps_per_epoch") or max(batches, 0)
        # The current epoch, and the job's step at its start.
        self._epoch = self._first_step = 0
        self._is_auto = is_auto = option.is_auto
        session, controller = worker.session, worker.controller
        initial = self._stored_shares() if is_auto else option.shares
        self.follower = ShareFollower(session, controller, initial, self._before_step, is_auto)
        call.cleanup.callback(controller.reports.record_load, None)
        if not option.is_auto:
            call.cleanup.callback(session.use_shares, option.shares)

    def _stored_shares(self) -> Shares:
        order = self._call.order
        if order is None or not self._call.input_start.is_resumed:
            return ()
        shares = order.stored_parts.shares
        if len(shares) != self._worker.role.num_workers:
            return ()
        # A job starts with all of its workers, including those that were absent at the backup.
        return in_lowest_terms([share or min(filter(None, shares)) for share in shares])

    def begin_epoch(self, epoch: int) -> None:
        start = self._call.input_start
        done = start.steps if epoch - self._call.first_epoch == start.epochs else 0
        self._epoch, self._first_step = epoch, self._worker.controller.run - done

    def end_epoch(self) -> None:
        """Does nothing, because the shares do not depend on epochs."""

    def _report_load(self, shares: Shares) -> None:
        controller, call = self._worker.controller, self._call
        self._load.compile_seconds = controller.measurements.compilations.new_size_seconds
        self._load.keeps_gradients = controller.repeats.keeps_gradients
        controller.reports.record_load(self._load)
        if not self._is_auto:
            return
        done, epochs = controller.run - self._first_step, call.arguments.get("epochs", 1)
        if self._epoch_steps:
            self._load.remaining_steps = max((epochs - self._epoch) * self._epoch_steps - done, 1)
        size = call.global_batch_size or self._memory.batch_size
        self._load.min_fraction = self._min_fraction(size)
        self._load.max_fraction = self._memory.max_fraction
        if call.order is not None:
            call.order.parts = InputParts(shares)

    def _before_step(self, before: Shares, shares: Shares) -> None:
        self._report_load(shares)
        if shares == before:
            return
        worker, size = self._worker, self._call.global_batch_size or self._memory.batch_size
        controller, count = worker.controller, worker.role.num_workers
        done = controller.run - self._first_step
        # The chief may be the worker that has left, or one that has just returned.
        stayed = {*holders(before, count)} & {*holders(shares, count)}
        speaker = min(stayed or holders(shares, count))
        if worker.role.task_index == speaker and not controller.step.is_ahead:
            say(describe_change(before, shares, count, (self._epoch, done), size))
