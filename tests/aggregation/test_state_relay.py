"""Who gets whose variables."""

import itertools

import pytest

from tf_syncdist.aggregation.coordination.state_relay import StateRelay
from tf_syncdist.aggregation.rounds.round_events import RoundError
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

from .contributing import shard_with, told


class Job:
    """Workers in runs that are set by hand."""

    def __init__(self, *at: int) -> None:
        rounds = Rounds(len(at), FullSync())
        rounds.restore(dict(enumerate(at)), {worker: {} for worker in range(len(at))}, {}, ())
        self.roster = rounds.roster
        self.quorum = rounds.quorum
        shard = shard_with(rounds)
        self.streams, self.relay = shard.streams, StateRelay(shard)
        for worker in range(len(at)):
            self.roster.connect(worker)

    def told(self, worker: int) -> list[pb.ToWorker]:
        """Returns what a worker was told since, but for what it may send."""
        return [m for m in told(self.streams[worker]) if not m.HasField("ack")]

    def manifest(self, worker: int, elements: int = 2) -> list[str]:
        """Lets a worker say what it trains from run 3 on; returns the verdicts that follow."""
        variable = pb.VariableSpec(name="kernel", dtype="float32", shape=[elements])
        self.relay._on_manifest(worker, pb.Manifest(step=3, variables=[variable]))
        return [message.manifest_verdict.error for message in self.told(worker)]

    def give(self, worker: int, request: int = 0, is_last: bool = True) -> None:
        """Lets a worker give a piece of its only variable."""
        chunk = pb.StateChunk(step=3, request=request, num_variables=1, total=8 if is_last else 16)
        self.relay._on_state_chunk(worker, chunk, memoryview(bytes(8)))

    def ask(self, receiver: int, wanted: int | None = None, level: bool = False) -> int | None:
        """Lets a worker ask for a state; returns who is to give it."""
        self.relay.ask(receiver, pb.StateRequest(source=wanted, level_will_do=level))
        return next((w for w in self.streams if self.told(w)), None)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_verdict_comes_with_the_last_manifest(order: tuple[int, ...]) -> None:
    job = Job(3, 3, 3)
    assert [job.manifest(worker) for worker in order] == [[], [], [""]]


def test_a_difference_is_the_verdict() -> None:
    job = Job(3, 3)
    job.manifest(1, elements=3)
    (verdict,) = job.manifest(0)
    assert "kernel (float32, shape [3]) on worker 1" in verdict


def test_all_train_the_variables_once_worker_0_has_given_them() -> None:
    job = Job(3, 3)
    for worker in (0, 1):
        job.manifest(worker)
    job.told(0)
    job.give(0, is_last=False)
    assert not job.quorum.state.message.variables
    assert job.manifest(0) == [""], "it has not heard that it is to give them"
    job.give(0)
    assert len(job.quorum.state.message.variables) == 1
    assert job.manifest(0) == []


@pytest.mark.parametrize("worker", [0, 1])
def test_only_worker_0_gives_the_variables_when_all_have_agreed(worker: int) -> None:
    job = Job(3, 3)
    job.manifest(0)
    if worker:
        job.manifest(1)
    with pytest.raises(RoundError, match=f"worker={worker}, step=3"):
        job.give(worker)


def test_the_worker_that_is_furthest_gives_its_state() -> None:
    job = Job(3, 9, 9, 1)
    assert job.ask(3) == 1
    job.roster.lose(1)
    assert job.ask(3) == 2
    job.roster.lose(2)
    assert job.ask(0) is None
    job.roster.connect(1)
    job.roster.connect(2)
    assert job.ask(1) is None, "as far is not further"


def test_only_the_worker_that_was_asked_gives_its_state() -> None:
    job = Job(5, 4, 0)
    job.relay.ask(2, pb.StateRequest())
    (asked,) = job.told(0)
    request = asked.give_state.request
    with pytest.raises(RoundError, match=f"request {request} from worker 0.*worker=1"):
        job.give(1, request)
    job.give(0, request)
    assert len(job.told(2)) == 1 and not job.told(1)


def test_who_has_another_lineage_keeps_its_variables_only_if_nobody_can_give_others() -> None:
    job, asked = Job(3, 3, 4), pb.StateRequest(may_keep=True)
    job.roster.lose(2)
    job.relay._on_state_request(0, asked)
    assert not job.told(0) and not job.told(1), "worker 1 may be about to finish the run"
    job.relay._on_state_request(1, asked)
    job.relay.tick()
    assert [message.state_manifest.keep for message in job.told(1)] == [True]
    assert not job.told(0), "it is given that worker's"


def test_a_worker_with_another_lineage_waits_for_a_source_that_is_one_step_behind() -> None:
    job = Job(3, 4)
    job.relay._on_state_request(1, pb.StateRequest(may_keep=True))
    job.relay.tick()
    assert not job.told(1)
    job.roster.lose(0)
    job.relay.tick()
    assert [message.state_manifest.keep for message in job.told(1)] == [True]


def test_a_wanted_giver_is_asked_unless_it_is_behind_or_gone() -> None:
    job = Job(3, 9, 5, 3)
    assert job.ask(3, 2, True) == 2 and job.ask(3, 0, True) == 0, "as far will do"
    assert job.ask(2, 0, True) == 1, "behind"
    assert job.ask(3, 3, True) == 1, "itself"
    assert job.ask(1, 0, True) is None
    job.roster.lose(0)
    assert job.ask(3, 0, True) == 1, "gone"
    job.roster.connect(0)
    job.roster.lose(1)
    job.roster.lose(2)
    assert job.ask(3, 1, True) == 0, "the next best is as far"


def test_who_gives_a_state_waits_for_a_worker_that_reads_slowly() -> None:
    job = Job(5, 4, 0)
    job.relay.ask(2, pb.StateRequest())
    request = told(job.streams[0])[0].give_state.request
    size = messages.STATE_CREDIT_BYTES
    chunk = pb.StateChunk(step=3, request=request, num_variables=1, total=9 * size)
    job.relay._on_state_chunk(0, chunk, memoryview(bytes(size)))
    assert not told(job.streams[0])
    job.streams[2].close()
    assert len([*job.streams[2].drain()]) == 1
    (answer,) = told(job.streams[0])
    assert answer.ack.state_bytes == size
