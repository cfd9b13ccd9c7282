"""One test for each row of the life cycle's transition table, without threads or a network."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tf_syncdist.control import lifecycle, link_state
from tf_syncdist.control.actions import IllegalTransition, Reason, Rejection, StepDown
from tf_syncdist.control.lifecycle import Phase, ShardEvent, ShardLifecycle
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_SERVICE = 7


def hello(worker: int = 0, **snapshot: object) -> pb.Hello:
    state = pb.JobState(members=range(3), job_seed=1, has_begun=True)
    return pb.Hello(worker=worker, snapshot=pb.WorkerSnapshot(state=state, **snapshot))


class Shard(ShardLifecycle):
    """A shard of a job with three workers and three standbys, brought into a phase."""

    def __init__(self, phase: Phase, index: int = 0) -> None:
        config = ShardConfig(shard=index, num_workers=3, num_standbys=3)
        super().__init__(config, Quorum(3), Roster(3), term=0)
        if phase is Phase.RECOVERING:
            self.on_early_hello(hello(), 0.0)
            self._roster.connect(0)
            self.recovery.add(hello(), 0.0)
        elif phase is not Phase.FORMING:
            self.connect_all(first_incarnation=1)
            self._quorum.begin(range(3))
            self.on_workers_ready()
        if phase is Phase.FINISHED:
            self.on_no_workers(is_job_over=True)
        assert self.phase is phase
        self.events: list[ShardEvent] = []

    def connect_all(self, first_incarnation: int) -> None:
        for worker in range(3):
            self._quorum.enter(worker, first_incarnation + worker)
            self._roster.connect(worker)

    def tick_with_new_incarnations(self) -> list:
        self.connect_all(first_incarnation=10)
        return self.on_tick(0.0, has_ended_early=False)

    def rejoin(self, **snapshot: object) -> list:
        return self.on_rejoin(hello(**snapshot), _SERVICE, current_round=0)[0]

    def _transition(self, event: ShardEvent) -> None:
        vars(self).setdefault("events", []).append(event)
        super()._transition(event)


_ERROR = Rejection(Reason.AGGREGATOR_ERROR, "")

# For each event: the shard's index, what causes the event, and with which reason streams end.
_CAUSES: dict[ShardEvent, tuple[int, Callable[[Shard], object], Reason | None]] = {
    ShardEvent.WORKERS_READY: (0, Shard.on_workers_ready, None),
    ShardEvent.SNAPSHOT_RECEIVED: (0, lambda s: s.on_early_hello(hello(), 0.0), None),
    ShardEvent.SNAPSHOTS_LOST: (0, lambda s: s.on_snapshot_lost(0), None),
    ShardEvent.RECOVERED: (0, lambda s: s.on_recovered(0), None),
    ShardEvent.NO_QUORUM: (0, lambda s: s.on_tick(2.1, False), Reason.MOVED),
    ShardEvent.REPLACED_BY_JOB: (0, Shard.on_other_job, Reason.RESET),
    ShardEvent.HIGHER_TERM_SEEN: (0, lambda s: s.on_job_state(pb.JobState(term=1)), Reason.MOVED),
    ShardEvent.HIGHER_TERM_ACCEPTED: (0, lambda s: s.rejoin(term=1), Reason.RESET),
    ShardEvent.WORKER_AHEAD: (0, lambda s: s.rejoin(step=1), Reason.RESET),
    ShardEvent.MEMBERS_REPLACED: (0, Shard.tick_with_new_incarnations, Reason.RESET),
    ShardEvent.ROUND_ENDED_EARLY: (1, lambda s: s.on_tick(0.0, True), Reason.RESET),
    ShardEvent.SLOW_LINK: (0, lambda s: s.on_slow_link(1), None),
    ShardEvent.RESUMED_AHEAD: (1, lambda s: s.on_resume(5, 4), Reason.MOVED),
    ShardEvent.JOB_ENDED: (0, lambda s: s.on_no_workers(True), None),
    ShardEvent.DESERTED: (0, lambda s: s.on_no_workers(False), None),
    ShardEvent.ERROR: (0, lambda s: s.on_error(_ERROR), Reason.AGGREGATOR_ERROR),
    ShardEvent.SHUTDOWN: (0, Shard.on_shutdown, None),
}


@pytest.mark.parametrize(
    ("event", "source"),
    [(event, phase) for event in ShardEvent for phase in lifecycle.TRANSITIONS[event][0]],
    ids=lambda value: value.name,
)
def test_transition(event: ShardEvent, source: Phase) -> None:
    index, cause, reason = _CAUSES[event]
    shard = Shard(source, index)
    result = cause(shard)
    assert shard.events == [event] and shard.phase is lifecycle.TRANSITIONS[event][1]
    actions = result if isinstance(result, list) else []
    reasons = [action.rejection.reason for action in actions if isinstance(action, StepDown)]
    assert reasons == ([] if reason is None else [reason])


def test_a_transition_outside_the_table_is_rejected() -> None:
    with pytest.raises(IllegalTransition):
        Shard(Phase.RECOVERING).on_workers_ready()


def test_a_shard_that_has_stepped_down_stays_down() -> None:
    shard = Shard(Phase.SERVING)
    shard.on_error(_ERROR)
    shard.on_shutdown()
    assert not shard.on_error(_ERROR) and shard.phase is Phase.STEPPED_DOWN and shard.has_served


def test_a_worker_is_stale_once_the_coordinator_has_recomputed_its_step() -> None:
    shard = Shard(Phase.SERVING)
    shard.on_slice_closed()
    assert shard.on_rejoin(hello(step=1), _SERVICE, current_round=1) == ([], True)


def test_a_recovered_coordinator_serves_in_a_term_that_no_worker_has_accepted() -> None:
    shard = Shard(Phase.RECOVERING)
    shard.recovery.add(hello(1, term=4), 0.0)
    shard.on_recovered(0)
    assert shard.term == 6


@pytest.mark.parametrize("machine", [lifecycle, link_state], ids=["shard", "link"])
def test_the_documentation_has_the_transition_table(machine: object) -> None:
    page = (Path(__file__).parents[2] / "docs" / "failover.md").read_text()
    for event, (sources, target) in machine.TRANSITIONS.items():
        names = ", ".join(source.name for source in sources)
        assert f"| `{event.name}` | {names} | {target.name} |" in page
