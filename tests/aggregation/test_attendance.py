"""What a job does when workers fall silent, come back and leave, by a clock that is set by hand."""

from collections.abc import Iterable

import numpy as np
import pytest

from tf_syncdist import cutoff
from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.shards import Shards
from tf_syncdist.aggregation.workers import part
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.control.failure_detector import AWAY_SECONDS, RETURN_SECONDS
from tf_syncdist.control.job_state import JobState
from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.mixing import center_policies
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages


class Shard:
    """A job whose workers all have come, or some of them."""

    def __init__(
        self,
        num_workers: int,
        policy: CutoffPolicy,
        has_come: Iterable[int] = (),
        **hello: int | str,
    ) -> None:
        self.now = 0.0
        self._num_workers = num_workers
        self._hello = {"cutoff": serialize(policy), **hello}
        self.outboxes = {}
        self.job = Job(part.Shard(self.hello_of(0), clock=lambda: self.now))
        for worker in has_come or range(num_workers):
            self.join(worker)

    def join(self, worker: int, snapshot: pb.WorkerSnapshot | None = None) -> None:
        """Lets a worker open a stream, perhaps one that knows the job."""
        self.outboxes[worker] = self.job.join(self.hello_of(worker, snapshot))

    def hello_of(
        self, worker: int, snapshot: pb.WorkerSnapshot | None = None, life: int = 1
    ) -> pb.Hello:
        return pb.Hello(
            protocol=messages.PROTOCOL,
            worker=worker,
            incarnation=worker + life,
            num_workers=self._num_workers,
            num_shards=1,
            history_rounds=4,
            min_workers=1,
            detection_seconds=3.0,
            snapshot=snapshot,
            **{"serves": f"127.0.0.1:{5000 + worker}", **self._hello},
        )

    def say(self, worker: int, payload: bytes = b"", **body: object) -> None:
        """Lets a worker say something."""
        message = messages.encode(pb.ToAggregator(**body), payload)
        self.job.handle(worker, message, self.outboxes[worker])

    def contribute(self, worker: int) -> None:
        """Lets a worker contribute to the first round."""
        values = np.ones(3, np.float32).tobytes()
        said = pb.Contribution(num_slices=1, dtype=pb.FLOAT32, elements=3)
        self.say(worker, values, contribution=said)

    def pass_time(self, seconds: float, heard: set[int]) -> None:
        """Lets time pass in which some workers are heard of."""
        for _ in range(round(seconds / 0.25)):
            self.now += 0.25
            for worker in heard:
                self.job.beat(worker, worker + 1)
            self.job.tick()

    def told(self, worker: int, body: str) -> list:
        """Ends a worker's stream, and returns what it was told of one kind."""
        return [getattr(h, body) for h in self.end(worker) if h.WhichOneof("body") == body]

    def end(self, worker: int) -> list[pb.ToWorker]:
        """Ends a worker's stream, and returns all that it was told."""
        self.outboxes[worker].close()
        return [
            messages.decode(pb.ToWorker, messages.joined(m))[0]
            for m in self.outboxes[worker].drain()
        ]


def test_a_round_whose_time_is_over_as_a_worker_is_given_up_has_a_result() -> None:
    shard = Shard(4, cutoff.Deadline(0.75))
    shard.job.lost(3, "gone", shard.outboxes[3])
    shard.pass_time(AWAY_SECONDS - 0.5, {0, 1, 2})
    shard.contribute(0)
    shard.contribute(1)
    shard.pass_time(0.5, {0, 1, 2})
    shard.now += 0.25
    shard.job.tick()
    (result,) = shard.told(2, "result")
    assert result.contributors == [0, 1]


def test_what_a_worker_says_that_is_taken_for_silent_counts() -> None:
    """It was stopped for a while, and its first message comes before its first heartbeat."""
    shard = Shard(3, cutoff.BackupWorkers(1))
    shard.pass_time(4.0, {0, 1})
    shard.say(2, enter_pass=pb.EnterPass(end=0))
    shard.pass_time(1.0, {0, 1, 2})
    shard.say(1, enter_pass=pb.EnterPass(end=0))
    shard.say(0, enter_pass=pb.EnterPass(end=1))
    assert list(shard.told(0, "state")[-1].decided) == [pb.StepDecision(kind=pb.PASS_ENDS, step=1)]


def test_who_has_said_goodbye_serves_its_model_until_its_stream_ends() -> None:
    shard = Shard(3, cutoff.FullSync())
    shard.say(1, goodbye=pb.Goodbye(reason=pb.FINISHED, step=1))
    shard.job.lost(1, "gone", shard.outboxes[1])
    told = [tuple(map(sorted, JobState(m).partners)) for m in shard.told(0, "state")]
    first = told.index(([0, 2], [1]))
    assert told[-1] == ([0, 2], []) and 0 < first < len(told) - 1


def test_a_restarted_worker_does_not_count_as_training_before_it_has_caught_up() -> None:
    shard = Shard(3, cutoff.FullSync(), serves="")
    shard.job.lost(1, "it was killed", shard.outboxes[1])
    shard.job.join(shard.hello_of(1, life=10))
    shard.job.lost(2, "it was killed", shard.outboxes[2])
    assert shard.told(0, "notice")[-1].text.endswith("with 1 of 3 workers, and 1 catching up")


def test_who_is_done_stays_for_a_worker_whose_connection_broke_a_moment_ago() -> None:
    shard = Shard(2, cutoff.FullSync())
    shard.job.lost(1, "its connection broke", shard.outboxes[1])
    shard.say(0, goodbye=pb.Goodbye(reason=pb.FINISHED, step=3))
    shard.pass_time(RETURN_SECONDS - 1.0, {0})
    shard.join(1)
    shard.pass_time(2.0, {0, 1})
    assert not shard.told(0, "all_gone")


@pytest.mark.parametrize("silent_before", [0.0, 4.0])
@pytest.mark.parametrize("more, goes", [(-1.0, False), (1.0, True)])
def test_who_is_done_waits_for_a_silent_worker_only_for_a_while(
    silent_before: float, more: float, goes: bool
) -> None:
    shard = Shard(2, cutoff.FullSync())
    shard.pass_time(silent_before, {0})
    shard.say(0, goodbye=pb.Goodbye(reason=pb.FINISHED, step=3))
    shard.pass_time(AWAY_SECONDS - silent_before + more, {0})
    assert bool(shard.told(0, "all_gone")) == goes


def test_nothing_is_mixed_while_others_may_go_on_elsewhere() -> None:
    center = center_policies.serialize(center_policies.AsyncCenter())
    shard = Shard(3, cutoff.FullSync(), standbys=3, serves="", center=center)
    variable = pb.VariableSpec(name="v", dtype="float32", shape=[1])
    shard.say(0, center_open=pb.CenterOpen(num_slices=1, nbytes=4, variables=[variable]))
    one = {"dtype": pb.FLOAT32, "elements": 1}

    def ask(action: int, serial: int) -> None:
        value = b"" if action == pb.CENTER_READ else np.ones(1, np.float32).tobytes()
        request = pb.CenterRequest(action=action, serial=serial, **one)
        shard.say(0, value, center_request=request)

    ask(pb.CENTER_GIVE, 0)
    shard.pass_time(4.0, {0})
    ask(pb.CENTER_MIX, 1)
    ask(pb.CENTER_READ, 2)
    shard.pass_time(1.0, {0, 2})
    # It was told that the center is there, and asks again.
    ask(pb.CENTER_MIX, 1)
    told = [m for m in shard.end(0) if m.WhichOneof("body").startswith("center")]
    bodies = [m.WhichOneof("body") for m in told]
    assert bodies == ["center_state"] * 2 + ["center_value", "center_state", "center_value"]
    answers = [m.center_value for m in told if m.WhichOneof("body") == "center_value"]
    assert [(a.serial, a.version) for a in answers] == [(2, 0), (1, 1)]


def test_who_waits_for_a_majority_is_not_kept_from_the_news_that_the_job_is_over() -> None:
    shard = Shard(3, cutoff.FullSync(), serves="", standbys=3, has_ps=True)
    shards = Shards(lambda hello: shard.job)
    shards.join(shard.hello_of(2))
    shards.probed(is_over=True)
    assert not shards.is_over
    for worker in (0, 1):
        shard.job.lost(worker, "it is cut off", shard.outboxes[worker])
    assert shard.job.in_progress
    shards.probed(is_over=True)
    assert shards.is_over


def test_nobody_joins_a_job_that_has_ended() -> None:
    shard = Shard(2, cutoff.FullSync(), serves="", standbys=2)
    for worker in (0, 1):
        shard.say(worker, goodbye=pb.Goodbye(reason=pb.FINISHED, step=4))
        shard.job.lost(worker, "it has ended", shard.outboxes[worker])
    assert shard.job.done.is_set()
    with pytest.raises(Refused, match="has ended"):
        shard.join(1, pb.WorkerSnapshot(step=4))


@pytest.mark.parametrize("standbys", [1, 3])
def test_a_job_does_not_notice_that_it_is_started_again(standbys: int) -> None:
    shard = Shard(3, cutoff.FullSync(), serves="", standbys=standbys)
    for worker in range(3):
        with pytest.raises(
            Refused,
            match="A job of 3 workers has been running at this address since 20.* other ports",
        ):
            shard.job.join(shard.hello_of(worker, life=10))
    for worker in range(3):
        shard.contribute(worker)
    (result,) = shard.told(0, "result")
    assert result.contributors == [0, 1, 2]


@pytest.mark.parametrize("standbys", [1, 3])
def test_a_process_of_the_last_job_does_not_keep_the_next_one_from_beginning(standbys: int) -> None:
    shard = Shard(3, cutoff.FullSync(), has_come=[0, 2], serves="", standbys=standbys)
    former = pb.JobState(members=range(3), job_seed=5, number=3, has_begun=True)
    with pytest.raises(Refused, match="another process of worker 2"):
        shard.job.join(shard.hello_of(2, pb.WorkerSnapshot(step=40, state=former), life=10))
    shard.join(1)
    assert shard.job.lifecycle.has_served


def test_a_worker_of_another_job_does_not_drive_this_one_away() -> None:
    shard = Shard(3, cutoff.FullSync(), serves="", standbys=3)
    shard.job.lost(1, "gone", shard.outboxes[1])
    other = pb.JobState(members=range(3), job_seed=5, term=7, terms=[7], has_begun=True)
    with pytest.raises(Refused, match="of another job"):
        shard.join(1, pb.WorkerSnapshot(step=40, state=other, term=7))
    assert not shard.job.has_stepped_down


def test_a_job_begins_when_a_process_of_the_last_one_has_ended() -> None:
    shard = Shard(3, cutoff.FullSync(), has_come=[0], serves="", standbys=3)
    former = pb.JobState(members=range(3), job_seed=5, number=3, has_begun=True)
    hello = shard.hello_of(2, pb.WorkerSnapshot(step=40, state=former), life=10)
    shard.job.lost(2, "it was ended", shard.job.join(hello))
    shard.join(1)
    shard.join(2)
    assert shard.job.lifecycle.has_served


def test_a_process_of_an_older_job_does_not_keep_a_job_from_going_on() -> None:
    """It is the first that comes to a service that was started again."""
    shard = Shard(3, cutoff.FullSync(), has_come=[0], serves="", standbys=3)
    shards = Shards(lambda hello: Job(part.Shard(hello, clock=lambda: shard.now)))

    def join(worker: int, seed: int, life: int) -> None:
        state = pb.JobState(members=range(3), job_seed=seed, began_at=seed, has_begun=True)
        shards.join(shard.hello_of(worker, pb.WorkerSnapshot(step=4, state=state), life))

    join(1, seed=5, life=10)
    with pytest.raises(Refused, match="belong to an older job"):
        join(0, seed=6, life=1)
    with pytest.raises(Refused, match="of another job"):
        join(1, seed=5, life=10)
    for worker in range(3):
        join(worker, seed=6, life=1)
    assert shards.first.lifecycle.recovery.state.job_seed == 6


def test_a_worker_is_described_by_its_address_and_when_it_was_seen() -> None:
    shard = Shard(3, cutoff.FullSync(), has_come=[0], address="host:0")
    shard.now = 29.4
    assert shard.job._notices.describe(0) == "worker 0 (host:0, last seen 29 s ago)"
    assert shard.job._notices.describe(1) == "worker 1 (never seen)"


def test_every_message_of_a_worker_has_a_handler() -> None:
    bodies = {field.name for field in pb.ToAggregator.DESCRIPTOR.oneofs_by_name["body"].fields}
    assert Shard(2, cutoff.FullSync()).job.shard.handlers.keys() == bodies - {"hello"}


def test_a_worker_cannot_overwrite_the_job_state_of_the_coordinator() -> None:
    shard = Shard(3, cutoff.FullSync(), serves="", standbys=3)
    before = shard.job.shard.quorum.state.message
    shard.say(1, state=pb.JobState(number=before.number + 1, members=[1]))
    assert shard.job.shard.quorum.state.message == before
