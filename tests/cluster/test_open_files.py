"""How many connections a service may have, and how many tasks the launcher."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tf_syncdist import cutoff
from tf_syncdist.cluster.service_process import program
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.errors import ServiceError
from tf_syncdist.transport.session.session import Session, SessionConfig


@contextlib.contextmanager
def service(soft: int, hard: int) -> Iterator[tuple[int, str]]:
    """Starts a service with these limits, and returns its process and address."""
    command = f'ulimit -Sn {soft}; ulimit -Hn {hard}; exec "$@"'
    started = ["bash", "-c", command, "bash", *program("tf_syncdist.aggregator")]
    with subprocess.Popen(started, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.pid, process.stdout.readline().split()[-1]
        finally:
            process.kill()


def test_a_service_raises_its_limit_as_far_as_it_may() -> None:
    with service(100, 300) as (pid, _):
        (line,) = [
            line
            for line in Path(f"/proc/{pid}/limits").read_text().splitlines()
            if line.startswith("Max open files")
        ]
    assert line.split()[3:5] == ["300", "300"]


def test_a_job_is_refused_that_has_more_workers_than_the_service_may_have_connections() -> None:
    with service(300, 300) as (_, address):
        config = SessionConfig((address,), 0, 200, serialize(cutoff.FullSync()))
        with pytest.raises(ServiceError, match="200 workers .* open files.* hard limit of 300"):
            Session(config, lambda text: None)


def launch(soft: int, hard: int, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = f'ulimit -Sn {soft}; ulimit -Hn {hard}; exec "$@"'
    started = ["bash", "-c", command, "bash", *program("tf_syncdist.launch"), *map(str, arguments)]
    return subprocess.run(started, capture_output=True, text=True, timeout=100)


def test_the_launcher_raises_its_limit(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("print('started')")
    done = launch(24, 124, "--num_workers=12", script)
    assert (done.returncode, done.stdout.count("started")) == (0, 12), done.stderr


@pytest.mark.parametrize(
    ("flag", "needs"),
    [
        ("--num_workers=8", "104 open files for 8 tasks."),
        ("--hosts=127.0.0.1:4,127.0.0.2:4", "102 open files for 8 tasks on 2 hosts."),
    ],
)
def test_the_launcher_refuses_a_job_beyond_its_hard_limit(flag: str, needs: str) -> None:
    done = launch(24, 100, flag, __file__)
    assert done.returncode == 2
    assert f"{needs} Received: a hard limit of 100" in done.stderr
