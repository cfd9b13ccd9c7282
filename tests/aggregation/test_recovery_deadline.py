"""How long a recovering service waits for a quorum. Its clock is set by hand."""

from tf_syncdist import cutoff
from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig

_STANDBYS = tuple(Standby(f"host{w}:1", (w,)) for w in range(7))
_CONFIG = SessionConfig(
    ("host0:1",), 0, 7, serialize(cutoff.FullSync()), transport="tcp", standbys=_STANDBYS
)


def arrivals_before_step_down(workers: list[int]) -> int:
    """Lets workers reconnect 0.8 s apart; returns how many the service has waited for."""
    state, now = pb.JobState(members=range(7), job_seed=1, has_begun=True), 0.0
    job = Job(Shard(_CONFIG.hello(0, 1), clock=lambda: now))
    for count, worker in enumerate(workers):
        hello = _CONFIG._replace(worker=worker).hello(0, worker + 1)
        hello.snapshot.state.CopyFrom(state)
        if job.has_stepped_down:
            return count
        job.join(hello)
        for _ in range(3):
            now += 0.8 / 3
            job.tick()
    return len(workers)


def test_a_recovery_waits_while_workers_keep_arriving() -> None:
    # The fourth makes a majority.
    assert arrivals_before_step_down([0, 1, 2, 3]) == 4


def test_a_worker_that_reconnects_repeatedly_does_not_prolong_a_recovery() -> None:
    assert arrivals_before_step_down([0] * 10) == 3
