"""Runs the commands of docs/tutorial.md, with real ssh hosts as node1, node2 and node3."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import forking_variables
from .ssh_hosts import SshHosts, SshLaunch

pytestmark = pytest.mark.timeout(1100)

# Importing TensorFlow can take minutes on a busy machine.
START_SECONDS = 400.0
CHECKOUT = Path(__file__).parents[2]
PAGE = (CHECKOUT / "docs" / "tutorial.md").read_text()
SCRIPT = (CHECKOUT / "examples" / "quickstart.py").read_text()
ALONE, LOCAL, REMOTE, LONG, KILL = map(str.split, re.findall(r"```bash\n(.*?)```", PAGE, re.S))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "quickstart.py").write_text(SCRIPT)
    return tmp_path


def _launch(hosts: SshHosts, project: Path, command: list[str]) -> SshLaunch:
    aliases = enumerate(hosts.addresses, start=1)
    hosts.configure("".join(f"Host node{i}\n  HostName {address}\n" for i, address in aliases))
    assert command[:3] == ["python", "-m", "tf_syncdist.launch"]
    return SshLaunch(hosts, project, "", *command[3:], environment=forking_variables())


def _epochs(output: str) -> list[int]:
    return [int(epoch) for epoch in re.findall(r"Epoch (\d+)/", output)]


def _check_training(output: str, project: Path, num_workers: int) -> None:
    hashes = re.findall(r"weights ([0-9a-f]{12})\b", output)
    assert len(hashes) == num_workers and len(set(hashes)) == 1, output
    assert float(re.findall(r"accuracy: ([\d.]+)", output)[-1]) > 0.85, output
    assert (project / "digits.keras").exists()


def test_the_page_shows_the_example() -> None:
    assert re.findall(r"```python\n(.*?)```", PAGE, re.S) == [SCRIPT]


@pytest.mark.parametrize(("command", "num_workers"), [(ALONE, 1), (LOCAL, 3)])
def test_one_host(command: list[str], num_workers: int, project: Path) -> None:
    variables = {name: value for name, value in os.environ.items() if name != "TF_CONFIG"}
    # The first command imports all libraries itself, as it does for a reader.
    if command != ALONE:
        variables |= forking_variables()
    done = subprocess.run(
        [sys.executable, *command[1:]],
        cwd=project,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=START_SECONDS,
    )
    assert done.returncode == 0, done.stdout
    _check_training(done.stdout, project, num_workers)


def test_three_hosts_survive_a_kill_and_resume(hosts: SshHosts, project: Path) -> None:
    # With this many epochs, the job outlasts the restart on a machine of any speed.
    job = _launch(hosts, project, [*LONG[:-1], "1000000"])
    (pid,) = job.wait_for(r"worker.2\b.*\] pid (\d+)", seconds=START_SECONDS)
    job.wait_for("Epoch 3/")
    kill = [word.replace("PID", pid) for word in KILL]
    hosts.run(0, "env", f"PATH={hosts.client_path}", *kill)
    job.wait_for("continuing with 2 of 3 workers")
    job.wait_for("worker 2 restored its training state", seconds=START_SECONDS)
    job.wait_for(f"Epoch {max(_epochs(job.text)) + 2}/")
    job.interrupt()
    assert job.wait() == 130, job.text

    # The expected accuracy needs ten epochs in all.
    epochs = max(10, max(_epochs(job.text)) + 2)
    job = _launch(hosts, project, [*REMOTE, str(epochs)])
    assert job.wait(START_SECONDS) == 0, job.text
    assert min(_epochs(job.text)) > 1, job.text
    _check_training(job.text, project, 3)
    assert not [*project.rglob("backup-*")] and "cleanup" not in job.text, job.text
