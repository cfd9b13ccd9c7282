"""The life cycle of a shard on one service: its phase, its term, and when it steps down.

`ShardLifecycle` takes events and returns actions. docs/failover.md lists the transitions.
"""

import enum

from tf_syncdist.control.actions import (
    AggregatorAction,
    Finish,
    HandOver,
    IllegalTransition,
    Log,
    Reason,
    Reject,
    Rejection,
    StepDown,
)
from tf_syncdist.control.job_state import JobState, newest
from tf_syncdist.control.quorum import Quorum, may_replace_members
from tf_syncdist.control.recovery import Recovery
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class Phase(enum.Enum):
    FORMING = "Created by the first `Hello`; waits for the workers of a new job."
    RECOVERING = "Rebuilds a running job from the workers' snapshots."
    SERVING = "Closes rounds. The coordinator also changes the membership."
    FINISHED = "The job has ended on this aggregator, which rejects new streams."
    STEPPED_DOWN = "All streams have ended. The next `Hello` starts a new life cycle."
    STOPPED = "The process is shutting down."


class ShardEvent(enum.Enum):
    WORKERS_READY = enum.auto()
    SNAPSHOT_RECEIVED = enum.auto()
    SNAPSHOTS_LOST = enum.auto()
    RECOVERED = enum.auto()
    NO_QUORUM = enum.auto()
    REPLACED_BY_JOB = enum.auto()
    HIGHER_TERM_SEEN = enum.auto()
    HIGHER_TERM_ACCEPTED = enum.auto()
    WORKER_AHEAD = enum.auto()
    MEMBERS_REPLACED = enum.auto()
    ROUND_ENDED_EARLY = enum.auto()
    SLOW_LINK = enum.auto()
    RESUMED_AHEAD = enum.auto()
    JOB_ENDED = enum.auto()
    DESERTED = enum.auto()
    ERROR = enum.auto()
    SHUTDOWN = enum.auto()


_ACTIVE = (Phase.FORMING, Phase.RECOVERING, Phase.SERVING)
_FINAL = (Phase.STEPPED_DOWN, Phase.STOPPED)

# For each event: the phases in which it may occur, and the next phase. Threads may still deliver
# events in a final phase, where they change nothing.
TRANSITIONS: dict[ShardEvent, tuple[tuple[Phase, ...], Phase]] = {
    ShardEvent.WORKERS_READY: ((Phase.FORMING,), Phase.SERVING),
    ShardEvent.SNAPSHOT_RECEIVED: ((Phase.FORMING,), Phase.RECOVERING),
    ShardEvent.SNAPSHOTS_LOST: ((Phase.RECOVERING,), Phase.FORMING),
    ShardEvent.RECOVERED: ((Phase.RECOVERING,), Phase.SERVING),
    ShardEvent.NO_QUORUM: ((Phase.RECOVERING,), Phase.STEPPED_DOWN),
    ShardEvent.REPLACED_BY_JOB: ((Phase.FORMING, Phase.RECOVERING), Phase.STEPPED_DOWN),
    ShardEvent.HIGHER_TERM_SEEN: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.HIGHER_TERM_ACCEPTED: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.WORKER_AHEAD: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.MEMBERS_REPLACED: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.ROUND_ENDED_EARLY: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.SLOW_LINK: ((Phase.SERVING,), Phase.STEPPED_DOWN),
    ShardEvent.RESUMED_AHEAD: (_ACTIVE, Phase.STEPPED_DOWN),
    ShardEvent.JOB_ENDED: ((Phase.FORMING, Phase.SERVING), Phase.FINISHED),
    ShardEvent.DESERTED: ((Phase.FORMING, Phase.SERVING), Phase.STEPPED_DOWN),
    ShardEvent.ERROR: ((*_ACTIVE, Phase.FINISHED), Phase.STEPPED_DOWN),
    ShardEvent.SHUTDOWN: ((*_ACTIVE, Phase.FINISHED), Phase.STOPPED),
}

Actions = list[AggregatorAction]


class ShardLifecycle:
    """Decides whether this aggregator may serve a shard, and in which term.

    Args:
        term: The term that the first worker has named.

    Attributes:
        phase: The current phase. Only `_transition` changes it.
        is_frozen: Whether the phase is final, so that the shard decides nothing any more.
        term: The term in which this aggregator serves the shard, or is about to.
        recovery: The recovery in progress, if any.
        next_standby: The standby to which the coordinator has handed over, if it has.
        awaited: Workers that the next recovery on this aggregator must wait for.
        recovered_at: The round that was in progress when the recovery completed.
    """

    def __init__(self, config: ShardConfig, quorum: Quorum, roster: Roster, term: int) -> None:
        self._config, self._quorum, self._roster = config, quorum, roster
        self.phase = Phase.FORMING
        self.is_frozen = False
        self._visited = {self.phase}
        self.term = term
        self.recovery: Recovery | None = None
        self.next_standby: int | None = None
        self.awaited: frozenset[int] = frozenset()
        self.recovered_at = 0
        self._has_closed_slice = False

    @property
    def has_served(self) -> bool:
        """Whether the shard is in `SERVING`, or has been."""
        return Phase.SERVING in self._visited

    @property
    def job_state(self) -> pb.JobState | None:
        """The newest job state; `None` while no worker has identified the job."""
        if self.recovery is not None:
            return self.recovery.state
        return self._quorum.state.message if self.has_served else None

    def _transition(self, event: ShardEvent) -> None:
        if self.is_frozen:
            return
        sources, target = TRANSITIONS[event]
        if self.phase not in sources:
            raise IllegalTransition(f"{event.name} cannot occur in the phase {self.phase.name}.")
        self.phase = target
        self.is_frozen = target in _FINAL
        self._visited.add(target)

    # Start and recovery.

    def inherit(self, awaited: frozenset[int]) -> None:
        """Keeps, across a shard reset, the workers that the next recovery must wait for."""
        self.awaited = awaited

    def on_workers_ready(self) -> None:
        """Starts a new job, all of whose required workers have connected."""
        self._transition(ShardEvent.WORKERS_READY)

    def on_early_hello(self, hello: pb.Hello, now: float) -> Actions:
        """Handles a worker that connects before the shard is served."""
        # A term therefore only takes effect where enough workers have gathered.
        self.term = max(self.term, hello.term)
        if not hello.HasField("snapshot") or self.recovery is not None:
            return []
        self._transition(ShardEvent.SNAPSHOT_RECEIVED)
        self.recovery = Recovery(
            self._config, self._roster, self._quorum.processes, self.awaited, now
        )
        return [Log("recovering a running job from the workers' snapshots")]

    def on_snapshot_lost(self, worker: int) -> bool:
        """Drops a worker's recovery snapshot; returns whether that has ended the recovery."""
        if self.recovery is None:
            return False
        self.recovery.remove(worker)
        if self.recovery.snapshots:
            return False
        self._transition(ShardEvent.SNAPSHOTS_LOST)
        self.recovery = None
        return True

    def on_recovered(self, current_round: int) -> None:
        """Starts to serve a recovered job, in a term that no other service has used."""
        assert self.recovery is not None
        self._transition(ShardEvent.RECOVERED)
        self.term = self.recovery.next_term(self.term)
        self.recovery, self.recovered_at = None, current_round

    def on_other_job(self) -> Actions:
        """Steps down from the hosted job, so that a connecting worker's job can replace it."""
        return _rejecting(
            self._reset(ShardEvent.REPLACED_BY_JOB, "its workers belong to an older job")
        )

    # While serving.

    def on_slice_closed(self) -> None:
        """Records that this aggregator has finished aggregating a gradient slice."""
        self._has_closed_slice = True

    def on_job_state(self, state: pb.JobState) -> Actions:
        """Steps down if a worker's job state names a higher term for this shard."""
        known = JobState(newest((state, self._quorum.state.message)))
        if self._config.can_fail_over and known.term_of(self._config.shard) > self.term:
            why = "a quorum has failed over to a higher term"
            return _rejecting(self._give_up(ShardEvent.HIGHER_TERM_SEEN, why))
        return []

    def on_rejoin(
        self, hello: pb.Hello, aggregator: int, current_round: int
    ) -> tuple[Actions, bool]:
        """Handles a worker with a snapshot that connects while the shard is served.

        Args:
            aggregator: The ID of this life cycle, as `Welcome` names it.

        Returns:
            The actions, and whether the worker holds results that have since been recomputed.
        """
        snapshot, is_coordinator = hello.snapshot, self._config.is_coordinator
        if actions := self.on_job_state(snapshot.state):
            return actions, False
        # The coordinator may send a worker back from an aggregator that had no quorum.
        was_sent_back = not is_coordinator and hello.term <= self.term
        if snapshot.term > self.term and not was_sent_back:
            why = "a worker has accepted a higher term"
            actions = self._reset(ShardEvent.HIGHER_TERM_ACCEPTED, why)
            return _rejecting(actions, Reason.MOVED), False
        if snapshot.is_void or snapshot.aggregator == aggregator:
            return [], snapshot.is_void
        # The other shards continue from whatever the coordinator has accepted.
        is_ahead = _has_results_from(
            snapshot, self.recovered_at if is_coordinator else current_round
        )
        if is_ahead and not (is_coordinator and self._has_closed_slice):
            # Those results must be kept: the other workers may have no input to recompute them.
            self.awaited = frozenset({hello.worker})
            why = f"worker {hello.worker} has results that this aggregator lacks"
            return _rejecting(self._reset(ShardEvent.WORKER_AHEAD, why)), False
        return [], is_ahead

    def on_resume(self, step: int, furthest_step: int) -> Actions:
        """Steps down if a worker has resynced to a step that another aggregator completed."""
        if self._config.is_coordinator or not self._config.can_fail_over or step <= furthest_step:
            return []
        why = "a worker has resynced to a step that this shard has not seen"
        return _rejecting(self._give_up(ShardEvent.RESUMED_AHEAD, why))

    def on_tick(self, now: float, has_ended_early: bool) -> Actions:
        """Steps down if recovery has timed out, or lost or restarted workers block progress.

        Args:
            has_ended_early: Whether only lost workers have completed the current elastic step.
        """
        if self.recovery is not None and self.recovery.has_timed_out(now):
            return self._give_up(ShardEvent.NO_QUORUM, "no quorum of its workers has connected")
        if self.phase is not Phase.SERVING:
            return []
        if not self._config.is_coordinator:
            why = "only a lost worker has completed the current round"
            return self._reset(ShardEvent.ROUND_ENDED_EARLY, why) if has_ended_early else []
        responsive, quorum = self._roster.responsive, self._quorum
        if quorum.lacks_former(responsive) and may_replace_members(
            responsive, quorum.state.message, quorum.processes, self._config
        ):
            # Only a recovery lets new incarnations replace members without their votes.
            why = "all workers are connected, but the members have been restarted"
            return self._reset(ShardEvent.MEMBERS_REPLACED, why)
        return []

    def on_slow_link(self, next_term: int) -> Actions:
        """Hands the coordinator shard over to the standby of a later term.

        The shard is frozen before the workers learn of it, so no round is lost or done twice.
        """
        self._transition(ShardEvent.SLOW_LINK)
        self.next_standby = next_term % self._config.num_standbys
        text = f"the coordinator shard migrates to a faster host in term {next_term}"
        return [Log(text), HandOver([next_term, *self._quorum.state.message.terms[1:]])]

    # The end.

    def on_no_workers(self, is_job_over: bool) -> Actions:
        """Ends the job once all workers have left this shard, unless they may have failed over.

        Call it when the shard has no streams and expects no worker back.
        """
        if self.phase is Phase.FINISHED:
            return []
        if self._config.can_fail_over and self._quorum.members and not is_job_over:
            self._transition(ShardEvent.DESERTED)
            return []
        self._transition(ShardEvent.JOB_ENDED)
        return [Finish()]

    def on_error(self, rejection: Rejection) -> Actions:
        """Steps down after an unexpected error, so that no half-updated state is used."""
        if self.is_frozen:
            return []
        self._transition(ShardEvent.ERROR)
        return [StepDown(rejection)]

    def on_shutdown(self) -> None:
        """Freezes the shard, because streams that break one by one must not close rounds."""
        self._transition(ShardEvent.SHUTDOWN)

    def release_snapshots(self) -> None:
        """Frees the memory of a recovery that a frozen shard will not complete."""
        self.recovery = None

    def _reset(self, event: ShardEvent, why: str) -> Actions:
        """Steps down, and makes the workers send their snapshots to this aggregator again."""
        self._transition(event)
        rejection = Rejection(
            Reason.RESET, f"The aggregator resets this shard and recovers it: {why}."
        )
        return [Log(f"resetting shard {self._config.shard}: {why}"), StepDown(rejection)]

    def _give_up(self, event: ShardEvent, why: str) -> Actions:
        """Steps down, and makes the workers try the next standby."""
        self._transition(event)
        rejection = Rejection(Reason.MOVED, f"The aggregator has given up this shard: {why}.")
        return [Log(f"giving up shard {self._config.shard}: {why}"), StepDown(rejection)]


def _rejecting(actions: Actions, reason: Reason | None = None) -> Actions:
    """Adds to step-down `actions` a rejection of the worker whose message caused them."""
    step_down = actions[-1]
    assert isinstance(step_down, StepDown)
    rejection = step_down.rejection
    return [*actions, Reject(Rejection(reason or rejection.reason, rejection.details))]


def _has_results_from(snapshot: pb.WorkerSnapshot, first_step: int) -> bool:
    """Returns whether a worker has taken part in an all-reduce of this step or a later one."""
    if any(held.step >= first_step and held.slices for held in snapshot.held):
        return True
    local_steps = {held.step for held in snapshot.held if held.done and not held.all_reduces}
    return not local_steps.issuperset(range(first_step, snapshot.step))
