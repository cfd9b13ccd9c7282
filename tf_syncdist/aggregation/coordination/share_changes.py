"""Records the schedule of the workers' shares in the job metadata."""

from tf_syncdist.aggregation.reduce.contributions import check_seconds
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.balancing.proportions import Shares, holders
from tf_syncdist.balancing.share_schedule import (
    Load,
    ShareChange,
    ShareScheduler,
    first_step,
    following_members,
)
from tf_syncdist.option_table import Trait
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# A cutoff hides a pause. A worker that is this many steps behind counts as absent.
_MAX_LAG_STEPS = 32


class ShareChanges(JobPart):
    """Connects a `ShareScheduler` to the coordinator shard."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        self._scheduler = ShareScheduler(shard.hello.num_workers)
        self._follows_speeds = Trait.AUTO_SHARES in shard.traits
        has_shares = self._follows_speeds or shard.hello.repeats_rounds
        self._is_active = has_shares and not self._rounds.follows

    def record(self, worker: int, message: pb.StepFinished) -> None:
        if not self._follows_speeds:
            return
        load = Load(*(getattr(message.load, name) for name in Load._fields))
        for value in load:
            check_seconds(value, worker)
        self._scheduler.add(worker, message.step, load if message.HasField("load") else None)

    def decide(self, step: int, first_changeable: int, in_use: Shares) -> None:
        """Extends the schedule. Call it before sending results of `step`, which has `in_use`."""
        if not self._is_active:
            return
        recorded = self._quorum.state.message.share_changes
        schedule = [ShareChange(change.step, tuple(change.shares)) for change in recorded]
        previous = self._rounds.runs_announced - 1
        present = self._present(previous, schedule[-1].shares if schedule else in_use)
        first = first_step(step, previous, first_changeable)
        if self._follows_speeds:
            extended = self._scheduler.extended(schedule, first, present, in_use)
        else:
            extended = following_members(schedule, first, present, self._hello.num_workers)
        if extended is not schedule:
            self._quorum.write(share_changes=[pb.ShareChange(**c._asdict()) for c in extended])

    def _present(self, previous: int, shares: Shares) -> list[int]:
        """Returns the workers that keep their share, and those that have caught up."""
        with_share = {*holders(shares, self._hello.num_workers)}
        return [
            worker
            for worker in self._roster.awaited
            if previous - self._rounds.position(worker) <= _MAX_LAG_STEPS * (worker in with_share)
        ]
