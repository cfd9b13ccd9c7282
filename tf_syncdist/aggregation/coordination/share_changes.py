"""Records the schedule of the workers' shares in the job metadata."""

from collections.abc import Sequence

from tf_syncdist.aggregation.reduce.contributions import check_seconds
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.balancing.proportions import Shares, holders
from tf_syncdist.balancing.share_schedule import (
    AbsenceCost,
    Load,
    ShareChange,
    ShareScheduler,
    first_step,
    following_members,
)
from tf_syncdist.option_table import Trait
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class ShareChanges(JobPart):
    """Connects a `ShareScheduler` to the coordinator shard."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        self._scheduler = ShareScheduler(shard.hello.num_workers)
        self._absence = AbsenceCost(shard.hello.num_workers)
        self._follows_speeds = Trait.AUTO_SHARES in shard.traits
        has_shares = self._follows_speeds or shard.hello.repeats_rounds
        self._is_active = has_shares and not self._rounds.follows
        # The latest step with a result, and the workers that have had a share in that result.
        self._step, self._holders = -1, set[int]()
        # The shares of that step's first attempt.
        self._first_shares: Shares = ()
        # The last step that was repeated without each worker.
        self._missed: dict[int, int] = {}

    def record(self, worker: int, message: pb.StepFinished) -> None:
        check_seconds(message.load.compile_seconds, worker)
        self._absence.record(worker, message.load.compile_seconds, message.load.keeps_gradients)
        if not self._follows_speeds:
            return
        load = Load(*(getattr(message.load, name) for name in Load._fields))
        for value in load:
            check_seconds(value, worker)
        self._scheduler.add(worker, message.step, load if message.HasField("load") else None)

    def before_results(self, closed: Sequence[Closed], changeable: int, in_use: Shares) -> None:
        """Extends the schedule, given the first changeable step and the shares of these slices."""
        if not self._is_active:
            return
        step, present = closed[0].key.run, {*holders(in_use, self._hello.num_workers)}
        is_new_step = step != self._step
        if is_new_step:
            self._step, self._holders, self._first_shares = step, present, in_use
        is_first_attempt = present == self._holders and step not in self._missed.values()
        for one in closed:
            if one.absence == pb.REPEAT:
                present = present.intersection(one.contributors)
        # A repetition that another shard has caused shows only in its shares.
        missing, self._holders = self._holders - present, self._holders & present
        self._missed |= dict.fromkeys(missing, step)
        if is_new_step or missing:
            # The repetition is the round that must close before the change takes effect.
            self._decide(step, changeable - bool(missing and is_first_attempt), in_use)

    def _decide(self, step: int, first_changeable: int, in_use: Shares) -> None:
        recorded = self._quorum.state.message.share_changes
        schedule = [ShareChange(change.step, tuple(change.shares)) for change in recorded]
        previous = self._rounds.runs_announced - 1
        latest = schedule[-1].shares if schedule else self._first_shares
        present = self._present(previous, latest)
        if self._absence.is_worth_waiting(schedule, latest, present, self._clock()):
            return
        first = first_step(step, previous, first_changeable)
        if self._follows_speeds:
            extended = self._scheduler.extended(schedule, first, present, in_use)
        else:
            extended = following_members(schedule, first, present, self._hello.num_workers)
        if extended is not schedule:
            self._quorum.write(share_changes=[pb.ShareChange(**c._asdict()) for c in extended])

    def _present(self, previous: int, shares: Shares) -> list[int]:
        """Returns the workers that keep their share, and those that have caught up."""
        with_share, position = holders(shares, self._hello.num_workers), self._rounds.position
        return [
            worker
            for worker in self._roster.awaited
            if position(worker) > self._missed.get(worker, -1)
            and (worker in with_share or position(worker) >= previous)
        ]
