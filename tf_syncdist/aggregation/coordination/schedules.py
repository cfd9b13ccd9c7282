"""Records each switch between large buckets and layers in the job metadata."""

from collections.abc import Callable

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.balancing import share_schedule
from tf_syncdist.propagation.policies import AutoPropagation
from tf_syncdist.propagation.schedule_choice import ScheduleChange, ScheduleChooser, StepCost
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class Schedules(JobPart):
    """Connects a `ScheduleChooser` to the coordinator shard. `notify` logs a line on the chief."""

    def __init__(self, shard: Shard, notify: Callable[[str], None]) -> None:
        super().__init__(shard)
        self._chooser = ScheduleChooser()
        self._notify = notify
        self._is_auto = AutoPropagation.__name__ in shard.hello.propagation
        self._announced: bool | None = None

    def on_contributed(self, message: pb.StepFinished) -> None:
        """Records the times of a step to which a worker has contributed."""
        if not message.extra_slices or message.is_first or self._rounds.follows:
            return
        seconds = message.step_seconds - message.input_seconds
        cost = StepCost(seconds, message.wait_seconds, message.extra_slices)
        expected = min(len(self._roster.counted), self._rounds.replicas_to_aggregate)
        self._chooser.add(message.step, self._quorum.state.is_layered(message.step), cost, expected)

    def decide(self, closing: int, first_changeable: int) -> None:
        """Changes the schedule before the results of a round, as `share_schedule.first_step` does.

        Otherwise a worker could begin a step with a change that a failover then loses.
        """
        if self._rounds.follows:
            return
        previous = self._rounds.runs_announced - 1
        first_step = share_schedule.first_step(closing, previous, first_changeable)
        recorded = self._quorum.state.message.schedule
        history = [ScheduleChange(change.step, change.is_layered) for change in recorded]
        latest = history[-1] if history else ScheduleChange(0, False)
        changes = self._chooser.changes(latest, first_step)
        if self._is_auto:
            self._announce_choice()
        if not changes:
            return
        if changes[-1].is_layered != latest.is_layered and not self._is_auto:
            how = "in large buckets" if latest.is_layered else "by layers"
            self._log(f"gradients are sent {how} starting at round {first_step}")
        # A worker that replays a step needs to know how its result was sliced.
        since = max((c.step for c in history if c.step <= self._rounds.kept_from), default=0)
        needed = [change for change in history if change.step >= since]
        self._quorum.write(schedule=[pb.Schedule(**c._asdict()) for c in (*needed, *changes)])

    def _announce_choice(self) -> None:
        choice = self._chooser.choice
        if choice is not None and choice.is_layered != self._announced:
            self._announced = choice.is_layered
            how = "by priority" if choice.is_layered else "in the order of backpropagation"
            self._notify(f"gradients are sent {how}: {choice.reason}")
