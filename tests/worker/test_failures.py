"""A worker that fails does not take the others with it, unless the service lives with it."""

import signal
import socket

import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = [pytest.mark.core, pytest.mark.timeout(260)]

ROUNDS = 80


JOBS = {
    # Worker 1 must not finish alone before the service has noticed.
    "chief": {
        "workers": 2,
        "arguments": {"ends": {"0": "killed"}, "min_workers": 2},
        "statuses": {"worker 0": -signal.SIGKILL, "worker 1": 1},
    },
    "others": {
        "workers": 3,
        "ps": 1,
        "arguments": {"ends": {"1": "raises", "2": "killed"}},
        "statuses": {"worker 1": 1, "worker 2": -signal.SIGKILL},
    },
}


def test_the_last_worker_goes_on_when_one_raises_and_one_is_killed(jobs: Jobs) -> None:
    job: JobResult = jobs["others"]
    assert list(job.results) == [0]
    history, local = job.results[0]["history"], job.results[0]["local"]
    assert len(history["loss"]) == 4
    assert history["val_loss"][-1] < history["val_loss"][0]
    assert local["rounds"] == ROUNDS
    assert local["contributed"] + local["late"] + local["replayed"] == ROUNDS
    assert "FloatingPointError: this worker has had enough" in job.logs["worker 1"]
    # It does not stay for the others, which would take 60 s.
    assert job.ended["worker 1"] < job.ended["worker 0"] + 30
    for log in ("worker 0", "ps 0"):
        assert "worker 2 disconnected" in job.logs[log]
    assert f"worker 2 took part in all {ROUNDS} steps" not in job.logs["worker 0"]


def test_all_gather_raises_for_failed_workers_also_without_the_launcher(jobs: Jobs) -> None:
    assert "lacks the value of workers 1, 2" in jobs["others"].results[0]["all_gather"]


def test_the_service_of_a_killed_chief_ends_and_the_others_say_so(jobs: Jobs) -> None:
    """The harness fails the test if any process is left."""
    job = jobs["chief"]
    assert job.results == {}
    last = job.logs["worker 1"].splitlines()[-1]
    assert "ServiceError" in last
    assert f"Lost the connection to the aggregator at {job.addresses['worker'][0]}" in last
    assert "the aggregator exits with worker 0" in last
    # It has waited 10 s for worker 0 to be started again.
    assert 4 < job.ended["worker 1"] - job.ended["worker 0"] < 60
    host, _, port = job.addresses["worker"][0].rpartition(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)), timeout=5)
