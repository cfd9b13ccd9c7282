"""The aggregation service as a process."""

import contextlib
import dataclasses
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tf_syncdist
from tf_syncdist import cutoff
from tf_syncdist.cluster import service_process
from tf_syncdist.cluster.ports import ANY_HOST, is_loopback, listening_host, reserve_ports
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.cluster.service_process import UNFINISHED_STATUS, ChildAggregator, program
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.errors import AggregatorUnreachableError, ClusterConfigError, ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials


@pytest.fixture
def port() -> Iterator[int]:
    """A port on which nobody listens, and which no connection and no launcher takes meanwhile."""
    with reserve_ports(1) as (reserved,):
        yield reserved


def can_connect(port: int) -> bool:
    """Whether somebody listens on a port of this machine."""
    with contextlib.closing(socket.socket()) as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def until_free(port: int, seconds: float = 45.0) -> None:
    """Waits until nobody listens on a port any more."""
    deadline = time.monotonic() + seconds
    while can_connect(port):
        assert time.monotonic() < deadline, f"somebody still listens on port {port}"
        time.sleep(0.02)


def join(
    port: int, num_workers: int = 1, worker: int = 0, credentials: Credentials = NO_CREDENTIALS
) -> Session:
    """Opens the session of a worker."""
    policy = serialize(cutoff.FullSync())
    config = SessionConfig(
        (f"127.0.0.1:{port}",), worker, num_workers, policy, credentials=credentials
    )
    return Session(config._replace(timeout_seconds=30, detection_seconds=30), print)


@contextlib.contextmanager
def aggregator(*args: str) -> Iterator[tuple[subprocess.Popen, int]]:
    """Starts the service as a user would; yields the process and its port."""
    process = subprocess.Popen(
        [*program("tf_syncdist.aggregator"), "--port=0", *args],
        env=service_process.environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        line = process.stdout.readline()
        found = re.fullmatch(r"tf_syncdist aggregator listening on 127\.0\.0\.1:(\d+)\n", line)
        assert found, line + process.stdout.read()
        yield process, int(found[1])
    finally:
        process.kill()
        process.wait(10)
        process.stdout.close()


def refusal(*args: str, **variables: str) -> list[str]:
    """Returns what the service prints when it does not start."""
    result = subprocess.run(
        [*program("tf_syncdist.aggregator"), *args],
        env=service_process.environment(variables),
        capture_output=True,
        timeout=90,
        text=True,
    )
    assert result.returncode == 1
    assert result.stdout == "" and "Traceback" not in result.stderr
    return result.stderr.splitlines()


def test_the_service_starts_quickly_and_small_and_without_tensorflow() -> None:
    """A second and 60 MB where nothing else runs; the limits here leave room for a busy machine.

    The second is nearly all computing, of which there is not more on a machine that is busy.
    """
    with aggregator() as (process, port):
        with contextlib.closing(join(port)) as session:
            assert session.report().rounds == 0
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            assert sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK") < 5
            maps = Path(f"/proc/{process.pid}/maps").read_text()
            status = Path(f"/proc/{process.pid}/status").read_text()
        assert "grpc" in maps and "numpy" in maps
        assert "tensorflow" not in maps and "keras" not in maps
        assert int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) < 150_000


def seconds_to_end(number: signal.Signals, connected: bool) -> float:
    """Returns how long a service took to end after a signal."""
    with aggregator() as (process, port):
        session = join(port) if connected else None
        started = time.monotonic()
        process.send_signal(number)
        # Whoever has started it is to start it again if the job goes on.
        assert process.wait(45) == (128 + number if connected else 0)
        seconds = time.monotonic() - started
        assert "Traceback" not in process.stdout.read()
        if session is not None:
            session.close()
            assert session.has_failed
    return seconds


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("connected", [False, True])
def test_the_service_ends_soon_after_a_signal(number: signal.Signals, connected: bool) -> None:
    # It takes half a second where nothing holds it up, which a busy machine may do at times.
    assert any(seconds_to_end(number, connected) < 4 for _ in range(3))


def test_the_service_ends_with_its_job_and_says_who_came_and_went() -> None:
    with aggregator() as (process, port):
        first, second = join(port, 2), join(port, 2, 1)
        second.close()
        first.goodbye(pb.FINISHED, 7)
        assert first.wait_all_gone(45, lambda: None)
        first.close()
        assert process.wait(45) == 0
        lines = process.stdout.read().splitlines()
        assert all(line.startswith("tf_syncdist aggregator: ") for line in lines)
        text = "\n".join(lines)
        for part in ("worker 0 joined", "worker 1 joined (2 of 2)", "worker 1 disconnected"):
            assert part in text
        assert "worker 0 left after 7 steps: finished" in text


def test_a_service_whose_workers_all_fail_does_not_say_that_the_job_is_done() -> None:
    """Where failed tasks are started again, workers would come back to nobody."""
    with aggregator() as (process, port):
        first, second = join(port, 2), join(port, 2, 1)
        second.goodbye(pb.FAILED, 3)
        first.goodbye(pb.PREEMPTED, 3)
        for session in (first, second):
            session.close()
        assert process.wait(45) == UNFINISHED_STATUS


@pytest.mark.parametrize(
    "host, named", [("0.0.0.0", ["0.0.0.0", "--insecure", "127.0.0.1"]), ("192.0.2.7", ["192.0"])]
)
def test_an_address_beyond_loopback_is_refused_in_one_line(host: str, named: list[str]) -> None:
    (line,) = refusal(f"--host={host}")
    assert all(part in line for part in ("tf_syncdist aggregator: Expected", *named))


def test_an_address_that_cannot_be_had_is_refused() -> None:
    """The last line is ours; gRPC prints some before it."""
    assert "192.0.2.7:0, which cannot" in refusal("--host=192.0.2.7", "--insecure")[-1]
    with aggregator() as (_, port):
        assert f"127.0.0.1:{port}, which cannot" in refusal(f"--port={port}")[-1]


def test_a_child_serves_until_it_is_closed(port: int) -> None:
    with contextlib.closing(ChildAggregator(f"127.0.0.1:{port}", insecure=False)) as service:
        with contextlib.closing(join(port, 2)) as session:
            assert session.report().rounds == 0
        assert can_connect(port)
    assert not can_connect(port)
    service.close()
    with contextlib.closing(ChildAggregator(f"localhost:{port}", insecure=False)):
        assert can_connect(port), "the port can be used again at once"


def test_a_child_survives_the_sighup_of_a_shutdown(port: int) -> None:
    with contextlib.closing(ChildAggregator(f"127.0.0.1:{port}", insecure=False)) as service:
        process = service._process  # noqa: SLF001
        process.send_signal(signal.SIGHUP)
    assert process.returncode != -signal.SIGHUP
    assert signal.SIGHUP not in signal.pthread_sigmask(signal.SIG_BLOCK, [])


def test_a_child_is_started_where_a_thousand_files_are_open(port: int) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(4096, before[0]), before[1]))
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, before)
        for _ in range(1100):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        with contextlib.closing(ChildAggregator(f"127.0.0.1:{port}", insecure=False)):
            assert can_connect(port)


def test_a_child_that_dies_is_started_again_and_overwrites_no_trace(
    port: int, tmp_path: Path
) -> None:
    said, trace = [], str(tmp_path / "trace.npz")
    child = ChildAggregator(f"127.0.0.1:{port}", False, record_trace=trace, on_event=said.append)
    with contextlib.closing(child) as service:
        first = service._process.pid  # noqa: SLF001
        os.kill(first, signal.SIGKILL)
        deadline = time.monotonic() + 45
        while (pid := service._process.pid) == first:  # noqa: SLF001
            assert time.monotonic() < deadline
            time.sleep(0.02)
        assert can_connect(port)
        assert f"--record_trace={tmp_path}/trace.1.npz" in Path(f"/proc/{pid}/cmdline").read_text()
    assert said == ["the aggregator exited with code -9; restarting it"]


def test_a_child_ends_when_its_parent_is_killed(port: int) -> None:
    """Even while another child of the parent lives on."""
    code = f"""
        import subprocess, time
        from tf_syncdist.cluster.service_process import ChildAggregator
        service = ChildAggregator("127.0.0.1:{port}", insecure=False)
        other = subprocess.Popen(["sleep", "250"])
        print(other.pid, flush=True)
        time.sleep(250)
    """
    parent = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(code)],
        env=service_process.environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        other = int(parent.stdout.readline())
        try:
            assert can_connect(port)
            parent.kill()
            parent.wait(10)
            until_free(port)
        finally:
            os.kill(other, signal.SIGKILL)
    finally:
        parent.kill()
        parent.wait(10)
        parent.stdout.close()


def test_a_port_in_use_is_an_error_that_names_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(AggregatorUnreachableError, match=f"{address}.*exit code 1.*in use"):
            ChildAggregator(address, insecure=False)


@pytest.mark.parametrize("address", ["0.0.0.0:5000", "192.0.2.7:5000", "[2001:db8::1]:5000"])
def test_an_address_beyond_loopback_has_to_be_allowed(address: str) -> None:
    with pytest.raises(ClusterConfigError, match="insecure=True") as error:
        ChildAggregator(address, insecure=False)
    assert repr(address) in str(error.value)
    with pytest.raises(ClusterConfigError):
        service_process.become_aggregator(
            ClusterRole("ps", 0, ("a:1", "b:1"), (address,)), insecure=False
        )
    command = service_process.command(address, insecure=True)
    assert {"--port=5000", "--insecure"} <= set(command)
    command = service_process.command(address, insecure=False, tls=True)
    assert {"--port=5000", "--host=0.0.0.0"} <= set(command) and "--insecure" not in command


@pytest.mark.parametrize(
    "host, expected",
    [
        ("127.0.0.1", True),
        ("127.9.8.7", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("192.0.2.7", False),
        ("no such host", False),
        ("", False),
    ],
)
def test_is_loopback(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


HOSTS = {"me": "127.0.1.1", "me.example": "127.0.1.1", "other": "192.0.2.7"}


@pytest.mark.parametrize(
    "cluster, if_allowed, otherwise",
    [
        # As Debian and Ubuntu have it: others reach this machine by its name, at another address.
        (["me:1", "other:1"], ANY_HOST, ANY_HOST),
        (["me:1", "192.0.2.8:1"], ANY_HOST, ANY_HOST),
        (["me:1", "nobody-knows:1"], ANY_HOST, ANY_HOST),
        # A cluster on this machine needs nothing beyond it.
        (["me:1", "me:2"], ANY_HOST, "me"),
        (["me.example:1", "127.0.0.1:2", "[::1]:3"], ANY_HOST, "me.example"),
        (["localhost:1", "other:1"], "127.0.0.1", "127.0.0.1"),
        (["localhost.localdomain:1"], "127.0.0.1", "127.0.0.1"),
        (["127.0.1.1:1", "other:1"], "127.0.1.1", "127.0.1.1"),
        (["[::1]:1", "me:1"], "::1", "::1"),
        (["other:1", "me:1"], ANY_HOST, ANY_HOST),
        (["192.0.2.8:1"], ANY_HOST, ANY_HOST),
    ],
)
def test_a_machine_by_its_own_name_is_reached_by_others(
    monkeypatch: pytest.MonkeyPatch, cluster: list[str], if_allowed: str, otherwise: str
) -> None:
    look_up = socket.getaddrinfo

    def as_in_etc_hosts(host: str, port: object, flags: int = 0) -> list:
        if not flags & socket.AI_NUMERICHOST:
            host, flags = HOSTS.get(host, host), socket.AI_NUMERICHOST
        return look_up(host, port, flags=flags)

    monkeypatch.setattr(socket, "getaddrinfo", as_in_etc_hosts)
    assert listening_host(cluster[0], cluster, allowed=True) == if_allowed
    assert listening_host(cluster[0], cluster, allowed=False) == otherwise
    exposed = {"--host=0.0.0.0", "--insecure"}
    command = service_process.command(cluster[0], True, cluster=cluster)
    assert exposed & set(command) == (exposed if if_allowed == ANY_HOST else set())
    if otherwise == ANY_HOST:
        with pytest.raises(ClusterConfigError, match=re.escape(repr(cluster[0]))):
            service_process.command(cluster[0], False, cluster=cluster)
    else:
        command = service_process.command(cluster[0], False, cluster=cluster)
        assert f"--host={otherwise}" in command


def test_what_is_installed_beside_the_package_does_not_shadow_the_standard_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An old backport in site-packages, say; nor do files of the directory where it is started."""
    package = Path(tf_syncdist.__file__).parent
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "tf_syncdist").symlink_to(package)
    broken = "raise ImportError('this is not the one of the standard library')"
    for name in ("pathlib", "queue", "signal", "addresses"):
        (tmp_path / "site-packages" / f"{name}.py").write_text(broken)
        (tmp_path / f"{name}.py").write_text(broken)
    (tmp_path / "elsewhere" / "tf_syncdist").mkdir(parents=True)
    (tmp_path / "elsewhere" / "tf_syncdist" / "__init__.py").write_text(broken)
    # Another copy, found first by whoever looks for one.
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "elsewhere"))
    monkeypatch.setattr(
        service_process, "__file__", f"{tmp_path}/site-packages/tf_syncdist/cluster/x.py"
    )
    monkeypatch.chdir(tmp_path)
    with aggregator() as (process, port):
        assert str(tmp_path) in Path(f"/proc/{process.pid}/cmdline").read_text()
        with contextlib.closing(join(port)) as session:
            assert session.report().rounds == 0


CERTIFICATES = Path(__file__).parents[1] / "certificates"
SECRET = "a-secret-that-must-not-show"
OURS = Credentials(
    *(str(CERTIFICATES / name) for name in ("task.pem", "task.key", "ca.pem")), token=SECRET
)


def check_protected(pid: int, port: int) -> None:
    """Checks that a service demands what `OURS` has, and does not show the token to others."""
    with contextlib.closing(join(port, 2, 0, OURS)) as session:
        assert session.report().rounds == 0
    with pytest.raises(ServiceError, match="UNAUTHENTICATED"):
        join(port, 2, 1, dataclasses.replace(OURS, token="x"))
    with pytest.raises(AggregatorUnreachableError):
        Session(SessionConfig((f"127.0.0.1:{port}",), 1, 2, "", connect_timeout_seconds=0.5), print)
    assert SECRET.encode() not in Path(f"/proc/{pid}/cmdline").read_bytes()


def test_a_child_is_told_the_credentials_but_not_on_its_command_line(port: int) -> None:
    tls, variables = OURS.uses_tls, OURS.variables()
    child = ChildAggregator(f"127.0.0.1:{port}", False, tls=tls, variables=variables)
    with contextlib.closing(child) as service:
        check_protected(service._process.pid, port)  # noqa: SLF001
    assert "TF_SYNCDIST_TOKEN" not in os.environ


def test_flags_of_the_service_beat_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {**OURS.variables(), "TF_SYNCDIST_TLS_CERT": "/none"}.items():
        monkeypatch.setenv(name, value)
    with aggregator(f"--tls_cert={OURS.tls_cert}") as (process, port):
        check_protected(process.pid, port)
    (line,) = refusal()
    assert "tls_cert='/none'" in line and "TF_SYNCDIST_TLS_CERT" in line and SECRET not in line
    (line,) = refusal(f"--token_file={tmp_path / 'none'}")
    assert "--token_file must name a file with the job's token" in line and "cannot be read" in line
