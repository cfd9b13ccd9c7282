"""What a worker has to be told to join a job whose cluster does not name it."""

import json
import os
import signal

import pytest

from tf_syncdist.cluster.roles import SINGLE_WORKER, mark_as_worker
from tf_syncdist.errors import ClusterConfigError
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS
from tf_syncdist.worker import joining
from tf_syncdist.worker.options import ConnectionOptions

CONNECTION = ConnectionOptions(NO_CREDENTIALS, "auto", 3.0, 0.0, 0.1, 1.0, True, 0)
CLUSTER = {
    "cluster": {"worker": ["127.0.0.1:1", "127.0.0.1:2"]},
    "task": {"type": "worker", "index": 1},
}


def test_there_may_be_more_workers_than_the_cluster_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TF_CONFIG", json.dumps(CLUSTER))
    role = joining.resolve(None, CONNECTION, True, 5)
    assert (role.num_workers, role.task_index, len(role.workers)) == (5, 1, 2)
    assert joining.resolve(None, CONNECTION, True, None).num_workers == 2
    with pytest.raises(ValueError, match="max_workers=1"):
        joining.resolve(None, CONNECTION, True, 1)


@pytest.mark.parametrize("text", ["10.0.0.1", "host:port", "a:1,", ":5000"])
def test_an_address_without_a_host_or_port_is_refused(
    monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    monkeypatch.setenv(joining.JOIN_VARIABLE, text)
    with pytest.raises(ClusterConfigError, match="Expected host:port") as error:
        joining.resolve(None, CONNECTION, True, None)
    assert repr(text) in str(error.value)


def test_what_contradicts_joining_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(joining.JOIN_VARIABLE, "127.0.0.1:1")
    with pytest.raises(ValueError, match="elastic=True"):
        joining.resolve(None, CONNECTION, False, None)
    monkeypatch.setenv("TF_CONFIG", json.dumps(CLUSTER))
    with pytest.raises(ClusterConfigError, match="Received: both"):
        joining.resolve(None, CONNECTION, True, None)


def test_a_program_that_nobody_can_join_trains_alone(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    assert joining.resolve(None, CONNECTION, True, 8) == SINGLE_WORKER
    assert "with a single worker although max_workers=8" in capfd.readouterr().err


def test_a_job_of_slurm_may_begin_with_one_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    step = {"JOB_ID": "7", "STEP_ID": "0", "STEP_NUM_TASKS": "1", "PROCID": "0", "NODEID": "0"}
    step |= {"LOCALID": "0", "STEP_NODELIST": "n9", "STEP_TASKS_PER_NODE": "1"}
    for name, value in step.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    role = joining.resolve(None, CONNECTION, True, 16)
    assert (role.num_workers, role.address) == (16, "n9:20112")
    assert joining.resolve(None, CONNECTION, True, None) == SINGLE_WORKER


def test_sigterm_ends_a_worker_that_looks_for_a_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """By a handler: what has none is ignored by the first process of a container."""

    def ask(*_: object) -> None:
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.delenv("TF_CONFIG", raising=False)
    monkeypatch.setenv(joining.JOIN_VARIABLE, "127.0.0.1:1")
    monkeypatch.setattr(joining, "request_worker_slot", ask)
    with pytest.raises(SystemExit) as end:
        joining.resolve(None, CONNECTION, True, None)
    assert end.value.code == 143
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_marking_a_worker_adds_and_removes_no_environment_variable(monkeypatch):
    # Either would change the table that gRPC's threads read.
    monkeypatch.delenv("TF_SYNCDIST_PARENT_WORKER", raising=False)
    joining.join_or_serve(SINGLE_WORKER, CONNECTION)
    names = set(os.environ)
    for is_in_job in (True, False):
        mark_as_worker(is_in_job)
        assert set(os.environ) == names
