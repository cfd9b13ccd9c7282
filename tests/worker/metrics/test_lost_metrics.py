"""When a worker warns that an epoch's training metrics omit another worker's examples."""

from types import SimpleNamespace

import pytest

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker.metrics.lost_metrics import LostMetrics


def workers_that_warn(contributors, processes_at_end, repeats_rounds, shares_by_step=((),)):
    """Three workers begin an epoch as processes 10 to 12, and are all members at its end."""
    warned = []
    for worker in range(3):
        job = SimpleNamespace(message=pb.JobState(members=[0, 1, 2], processes=[10, 11, 12]))
        config = SimpleNamespace(worker=worker, repeats_rounds=repeats_rounds)
        session = SimpleNamespace(config=config, job_state=job)
        metrics = LostMetrics(session, lambda text, worker=worker: warned.append(worker))
        for shares in shares_by_step:
            session.worker_shares = shares
            metrics.begin_step()
        job.message.processes[:] = processes_at_end
        metrics.warn(contributors, uses_first_only=False)
    return warned


@pytest.mark.parametrize(
    ("contributors", "processes_at_end", "repeats_rounds", "expected"),
    [
        pytest.param([0, 1, 2], [10, 11, 12], True, [], id="undisturbed"),
        pytest.param([0, 1, 2], [20, 11, 12], True, [1], id="restarted"),
        pytest.param([0, 1], [10, 11, 12], True, [0], id="still catching up"),
        pytest.param([0, 1], [10, 11, 12], False, [], id="straggler that backup workers drop"),
    ],
)
def test_one_worker_warns_if_metrics_are_lost(
    contributors, processes_at_end, repeats_rounds, expected
):
    assert workers_that_warn(contributors, processes_at_end, repeats_rounds) == expected


@pytest.mark.parametrize(
    ("shares_by_step", "expected"),
    [([(1, 1, 0)] * 2, []), ([(), (1, 1, 0)], [0]), ([(1, 1, 0), (1, 1, 1)], [0])],
)
def test_only_a_worker_that_has_had_a_share_can_lose_metrics(shares_by_step, expected):
    assert workers_that_warn([0, 1], [10, 11, 12], True, shares_by_step) == expected
