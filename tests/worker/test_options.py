"""Options that all strategies have in common."""

import http.client
from pathlib import Path

import pytest

from tf_syncdist.cluster.launcher.output import TERMINAL_VARIABLE
from tf_syncdist.cluster.ports import reserve_ports
from tf_syncdist.cluster.roles import SINGLE_WORKER, ClusterRole, role_in
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.worker import options
from tf_syncdist.worker.joining import _answer_probes, join_or_serve
from tf_syncdist.worker.options import (
    CONNECT_TIMEOUT_VARIABLE,
    ConnectionOptions,
)

ROLE = ClusterRole("worker", 0, ("127.0.0.1:5000", "127.0.0.1:5001"), ())


@pytest.mark.parametrize("path", [None, ""])
def test_no_path_records_nothing(path: str | None) -> None:
    """Programs pass on flags that nobody has set."""
    assert options.timeline(path, ROLE) is None
    assert options.record_trace(path, ROLE) == ""


def test_a_path_is_that_of_the_task(tmp_path: Path) -> None:
    timeline = options.timeline(str(tmp_path / "trace.json"), ROLE)
    assert timeline is not None and timeline.path == tmp_path / "trace.worker-0.json"
    trace = str(tmp_path / "trace.npz")
    assert options.record_trace(trace, ROLE) == trace
    assert options.record_trace(trace, ROLE._replace(task_index=1)) == ""


def connection(port: int) -> ConnectionOptions:
    return ConnectionOptions.checked(
        {
            "insecure": False,
            "tls_cert": "",
            "tls_key": "",
            "tls_ca": "",
            "token": "",
            "detection_seconds": 3.0,
            "connect_timeout_seconds": 30.0,
            "timeout_seconds": 600.0,
            "print_report": True,
            "status_port": port,
        }
    )


def test_insecure_does_not_expose_the_token_of_a_job_on_localhost() -> None:
    given = connection(0)._replace(credentials=Credentials(token="secret", insecure=True))
    assert b"secret" not in given.session(ROLE)["credentials"].metadata[0][1]
    remote = ROLE._replace(workers=("10.0.0.1:5000", "10.0.0.2:5000"))
    assert given.session(remote)["credentials"] == given.credentials


def test_the_token_of_the_script_applies_unless_the_launcher_runs_ps_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    given = connection(0)._replace(credentials=Credentials(token="script"))
    with_ps = ROLE._replace(aggregators=("127.0.0.1:5002",))
    monkeypatch.setenv("TF_SYNCDIST_TOKEN", "launcher")
    assert given.session(with_ps)["credentials"].token == "script"
    monkeypatch.setenv(TERMINAL_VARIABLE, "0")
    assert given.session(ROLE)["credentials"].token == "script"
    assert given.session(with_ps)["credentials"].token == "launcher"


def test_a_single_worker_answers_probes() -> None:
    """A job that is scaled down keeps its probes, also if it makes a strategy for each fold."""
    with reserve_ports(1) as (port,):
        for _ in range(2):
            join_or_serve(SINGLE_WORKER, connection(port))
        probe = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        probe.request("GET", "/healthz")
        assert probe.getresponse().status == 200
        _answer_probes(port, connection(port).credentials).close()


def test_a_ps_task_has_nothing_to_do_for_a_single_worker() -> None:
    role = role_in({"worker": ["127.0.0.1:1"], "ps": ["127.0.0.1:2"]}, "ps", 0)
    with pytest.raises(SystemExit) as end:
        join_or_serve(role, connection(0))
    assert end.value.code == 0


def test_the_environment_raises_how_long_to_wait_for_the_service(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(CONNECT_TIMEOUT_VARIABLE, "600")
    assert connection(0).connect_timeout_seconds == 600.0
    monkeypatch.setenv(CONNECT_TIMEOUT_VARIABLE, "7")
    assert connection(0).connect_timeout_seconds == 30.0
    for wrong in ("soon", "inf", "nan", "-1"):
        monkeypatch.setenv(CONNECT_TIMEOUT_VARIABLE, wrong)
        with pytest.raises(ValueError, match=f"{CONNECT_TIMEOUT_VARIABLE}={wrong}"):
            connection(0)


def test_an_elastic_job_has_more_pieces_than_workers() -> None:
    assert options.pieces(True, None, 4) == 8
    assert options.pieces(True, 12, 4) == 12
    assert options.pieces(True, None, 1) == 0
    assert options.pieces(False, None, 4) == 0
    with pytest.raises(ValueError, match="Received: pieces=3"):
        options.pieces(True, 3, 4)


def test_pieces_without_an_elastic_job_are_refused() -> None:
    with pytest.raises(ValueError, match="`pieces` requires `elastic=True`"):
        options.pieces(False, 8, 4)
