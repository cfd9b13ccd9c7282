"""Runs the commands of docs/tutorial.md, with real ssh hosts as node1, node2 and node3."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..multi_worker.harness import forking_variables
from .ssh_hosts import SshHosts, SshLaunch
from .waiting import wait_until

pytestmark = pytest.mark.timeout(1100)

# Importing TensorFlow can take minutes on a busy machine.
START_SECONDS = 400.0
CHECKOUT = Path(__file__).parents[2]
PAGE = (CHECKOUT / "docs" / "tutorial.md").read_text()
SCRIPT = (CHECKOUT / "examples" / "quickstart.py").read_text()
ALONE, LOCAL, LONG, KILL, REMOTE = map(str.split, re.findall(r"```bash\n(.*?)```", PAGE, re.S))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "quickstart.py").write_text(SCRIPT)
    return tmp_path


class _LocalJob:
    """One of the page's commands, running on this host."""

    def __init__(self, command: list[str], project: Path) -> None:
        variables = {name: value for name, value in os.environ.items() if name != "TF_CONFIG"}
        # The first command imports all libraries itself, as it does for a reader.
        if command != ALONE:
            variables |= forking_variables()
        self._log = project / "output.txt"
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, *command[1:]],
                cwd=project,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    @property
    def text(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, pattern: str) -> list[str]:
        """Waits until the output matches a pattern, and returns all matches."""
        wait_until(
            lambda: self.process.poll() is not None or re.search(pattern, self.text), START_SECONDS
        )
        assert (found := re.findall(pattern, self.text)), self.text
        return found


@contextlib.contextmanager
def _running(command: list[str], project: Path) -> Iterator[_LocalJob]:
    job = _LocalJob(command, project)
    try:
        yield job
    finally:
        job.process.kill()
        job.process.wait(START_SECONDS)


def _epochs(output: str) -> list[int]:
    return [int(epoch) for epoch in re.findall(r"Epoch (\d+)/", output)]


def _check_training(output: str, project: Path, num_workers: int) -> None:
    hashes = re.findall(r"weights ([0-9a-f]{12})\b", output)
    assert len(hashes) == num_workers and len(set(hashes)) == 1, output
    assert float(re.findall(r"accuracy: ([\d.]+)", output)[-1]) > 0.85, output
    assert (project / "digits.keras").exists()


def test_the_page_shows_the_example() -> None:
    assert re.findall(r"```python\n(.*?)```", PAGE, re.S) == [SCRIPT]


def test_one_process(project: Path) -> None:
    with _running(ALONE, project) as job:
        assert job.process.wait(START_SECONDS) == 0, job.text
    _check_training(job.text, project, 1)


def test_local_workers_survive_a_kill_and_resume(project: Path) -> None:
    # With this many epochs, the job outlasts the restart on a machine of any speed.
    with _running([*LONG[:-1], "1000000"], project) as job:
        (pid,) = job.wait_for(r"\[worker 2\] pid (\d+)")
        job.wait_for("Epoch 3/")
        subprocess.run(" ".join(KILL).replace("PID", pid), shell=True, check=True)
        job.wait_for("continuing with 2 of 3 workers")
        job.wait_for("worker 2 restored its training state")
        job.wait_for(f"Epoch {max(_epochs(job.text)) + 2}/")
        job.process.send_signal(signal.SIGINT)
        assert job.process.wait(START_SECONDS) == 130, job.text

    # The expected accuracy needs ten epochs in all.
    epochs = max(10, max(_epochs(job.text)) + 2)
    with _running([*LOCAL, str(epochs)], project) as job:
        assert job.process.wait(START_SECONDS) == 0, job.text
    assert "resuming in epoch" in job.text and min(_epochs(job.text)) > 1, job.text
    _check_training(job.text, project, 3)
    assert not [*project.rglob("backup-*")] and "cleanup" not in job.text, job.text


def test_three_hosts(
    hosts: SshHosts, project: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    aliases = enumerate(hosts.addresses[1:], start=1)
    hosts.configure("".join(f"Host node{i}\n  HostName {address}\n" for i, address in aliases))
    assert REMOTE[:3] == ["python", "-m", "tf_syncdist.launch"]
    disks = tmp_path_factory.mktemp("disks")
    with contextlib.ExitStack() as mounts:
        for host in (1, 2, 3):
            mounts.enter_context(hosts.mounted(host, disks / str(host), project))
        job = SshLaunch(hosts, project, "", *REMOTE[3:], environment=forking_variables())
        assert job.wait(START_SECONDS) == 0, job.text
    results = Path(job.text.splitlines()[-1].removeprefix("[launcher] the results are in "))
    assert results.parent == project / "tf_syncdist_results", job.text
    _check_training(job.text, results, 3)
    assert (results / "digits.keras").read_bytes() == (disks / "1" / "digits.keras").read_bytes()
    assert not [*disks.rglob("backup-*")] and "cleanup" not in job.text, job.text
