"""One table of faults, run under the local launcher, under `--hosts`, and with plain TF_CONFIG.

The workers use the real transport and services, but no TensorFlow. `-m slow` runs the rows that
the default run leaves out.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from tf_syncdist.worker.job_status import JOB_FAILED_STATUS

from .ssh_hosts import ROOT, SshHosts

pytestmark = pytest.mark.timeout(280)

PROGRAM = Path(__file__).parent / "programs" / "faulty_worker.py"
WORKERS = (0, 1, 2)
_SECONDS = 120.0


class Fault(NamedTuple):
    """What happens to which worker, and the launcher's words for it."""

    kind: str
    victim: int
    description: str


FAULTS = {
    "killed": Fault("kill", 2, "worker 2 was killed by SIGKILL"),
    "first_killed": Fault("kill", 0, "worker 0 was killed by SIGKILL"),
    "exception": Fault("raise", 1, "worker 1 failed with exit code 1"),
    "host_lost": Fault("unplug", 2, "worker 2 was lost with the connection"),
    "first_host_lost": Fault("unplug", 0, "worker 0 was lost with the connection"),
    "syntax_error": Fault("syntax", 0, "failed with exit code 1"),
    "error_after_training": Fault("fail-late", 0, "worker 0 failed with exit code 1"),
}

# A row is LAUNCHER-FAULT-RESTARTS. All launchers share the decision to restart and the final
# verdict, so a fault is repeated only where it is detected or survived in another way.
DEFAULT_ROWS = (
    "local-first_killed-0",
    "local-error_after_training-0",
    "hosts-first_killed-0",
    "hosts-first_host_lost-1",
    "hosts-syntax_error-0",
)
SLOW_ROWS = (
    "local-killed-0",
    "local-first_killed-1",
    "local-exception-1",
    "local-syntax_error-1",
    "local-error_after_training-1",
    # A `ps` task outlives worker 0, and must end although no worker has joined or one restarts.
    "local_ps-first_killed-0",
    "local_ps-first_killed-1",
    "local_ps-syntax_error-0",
    "local_ps-error_after_training-1",
    # Over ssh, an agent reports how a worker has ended, and the aggregator fails over.
    "hosts-first_killed-1",
    "hosts-exception-0",
    "hosts-host_lost-0",
    "hosts-error_after_training-1",
    # Without a launcher, the workers have to detect each fault themselves.
    "tf_config-first_killed-1",
    "tf_config-exception-0",
    "tf_config-first_host_lost-0",
    "tf_config-error_after_training-0",
)


class Job:
    """Three workers that train as many rounds as the test allows.

    With `hosts`, worker I runs on host I + 1, and the launcher on host 0.
    """

    def __init__(self, directory: Path, hosts: SshHosts | None, script: Path) -> None:
        self.directory = directory
        self.hosts = hosts
        self.log = directory / "log"
        self.command = [str(script), str(directory)]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.allowed = 0
        self.allow(5)

    def launch(self, *flags: str) -> subprocess.Popen[bytes]:
        """Starts the launcher."""
        if self.hosts is not None:
            listed = f"--hosts={','.join(self.hosts.addresses[1:])}"
            flags = (listed, "--host_timeout_seconds=10", *flags)
            return self.hosts.launch(self.directory, *flags, *self.command, log=self.log)
        with self.log.open("wb") as log:
            return subprocess.Popen(
                [sys.executable, "-m", "tf_syncdist.launch", "--num_workers=3", *flags]
                + self.command,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdout=log,
                stderr=log,
            )

    def start_worker(self, index: int) -> None:
        """Starts a worker as a scheduler would."""
        cluster = {"worker": [f"{address}:5000" for address in self.hosts.addresses[1:]]}
        config = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}})
        environment = {"TF_CONFIG": config, "PYTHONPATH": str(ROOT)}
        command = [sys.executable, *self.command]
        self.processes[index] = self.hosts.hosts.start(index + 1, command, self.log, environment)

    def allow(self, more_rounds: int) -> None:
        self.allowed += more_rounds
        (self.directory / "new").write_text(str(self.allowed))
        (self.directory / "new").rename(self.directory / "rounds")

    def rounds_of(self, worker: int) -> list[str]:
        """Returns the number, the contributors and the weights' hash of each completed round."""
        file = self.directory / f"{worker}.rounds"
        return file.read_text().split("\n")[:-1] if file.exists() else []

    def has_caught_up(self, *workers: int) -> bool:
        last = [self.rounds_of(worker)[-1:] for worker in workers]
        return all(line and line[0].startswith(f"{self.allowed - 1} ") for line in last)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _SECONDS
        while not condition():
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)

    def inject(self, fault: Fault) -> None:
        """Applies a fault once all workers have trained some rounds."""
        self.wait_until(lambda: self.has_caught_up(*WORKERS))
        if fault.kind == "unplug":
            self.hosts.hosts.cut(fault.victim + 1)
            return
        request = self.directory / f"{fault.kind}-{fault.victim}"
        request.touch()
        if fault.kind != "fail-late":
            self.wait_until(lambda: not request.exists())

    def finish_with(self, workers: list[int]) -> None:
        """Trains until exactly `workers` contribute to a round, then checks their weights."""
        contributors = "".join(map(str, workers))

        def trains_together() -> bool:
            if not self.has_caught_up(*workers):
                # A restarted worker can only rejoin while the others train.
                if sum(self.has_caught_up(worker) for worker in WORKERS) >= 2:
                    self.allow(1)
                return False
            if self.rounds_of(workers[0])[-1].split()[1] == contributors:
                return True
            self.allow(1)
            return False

        self.allow(5)
        self.wait_until(trains_together)
        self.allow(3)
        self.wait_until(lambda: self.has_caught_up(*workers))
        (self.directory / "end").touch()
        assert len({self.rounds_of(worker)[-1] for worker in workers}) == 1, self.log.read_text()


def rows(*launchers: str) -> list[object]:
    found = []
    for row in DEFAULT_ROWS + SLOW_ROWS:
        launcher, name, restarts = row.split("-")
        if launcher in launchers:
            marks = [pytest.mark.slow] if row in SLOW_ROWS else []
            found.append(pytest.param(launcher, FAULTS[name], int(restarts), id=row, marks=marks))
    return found


def script_for(fault: Fault, directory: Path) -> Path:
    if fault.kind != "syntax":
        return PROGRAM
    (script := directory / "broken.py").write_text("def broken(:\n")
    return script


def survivors(fault: Fault, restarts: int) -> list[int]:
    is_back = fault.kind == "fail-late" or (restarts and fault.kind != "unplug")
    return [worker for worker in WORKERS if is_back or worker != fault.victim]


def local_leftovers(directory: Path) -> list[str]:
    """Returns the command lines of the processes that have inherited the job's marker."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"FAULT_TABLE_JOB={directory}\0".encode() in (process / "environ").read_bytes():
                found.append((process / "cmdline").read_text())
    return found


@pytest.mark.parametrize(("launcher", "fault", "restarts"), rows("local", "local_ps", "hosts"))
def test_under_a_launcher(
    launcher: str,
    fault: Fault,
    restarts: int,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosts = request.getfixturevalue("hosts") if launcher == "hosts" else None
    monkeypatch.setenv("FAULT_TABLE_JOB", str(tmp_path))
    job = Job(tmp_path, hosts, script_for(fault, tmp_path))
    process = job.launch(f"--max_restarts={restarts}", f"--num_ps={int(launcher == 'local_ps')}")
    request.addfinalizer(process.kill)
    if fault.kind != "syntax":
        job.inject(fault)
        job.finish_with(survivors(fault, restarts))
    status = process.wait(_SECONDS)
    output = job.log.read_text()
    summary = [line for line in output.splitlines() if line.startswith("[launcher]")][-1]

    assert "\nTraceback" not in output
    assert fault.description in output
    if fault.kind in ("syntax", "fail-late"):
        assert status == 1 and summary.startswith("[launcher] job failed: worker"), output
        assert fault.kind != "syntax" or "SyntaxError" in output.splitlines()[-1]
    elif fault.kind == "raise" and not restarts:
        assert status == 1 and summary.startswith("[launcher] job failed: worker 1"), output
        assert "without worker 1 after step 5, and left out " in summary
    elif len(survivors(fault, restarts)) == 3:
        assert status == 0 and "job finished with" not in output, output
    else:
        assert status == 0 and "job finished with 2 of 3 workers" in summary, output
        assert fault.description in summary
        assert "which was restarted" not in output
    job.wait_until(lambda: not local_leftovers(tmp_path))


def test_the_aggregator_of_one_host_moves_on_until_one_worker_is_left(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAULT_TABLE_JOB", str(tmp_path))
    job = Job(tmp_path, None, PROGRAM)
    process = job.launch()
    request.addfinalizer(process.kill)
    job.inject(Fault("terminate", 0, ""))
    job.wait_until(lambda: "worker 1 is now the chief" in job.log.read_text())
    job.allow(5)
    job.wait_until(lambda: job.has_caught_up(1, 2))
    (tmp_path / "kill-1").touch()
    job.wait_until(lambda: "worker 2 now runs the aggregator" in job.log.read_text())
    job.finish_with([2])
    assert process.wait(_SECONDS) == 0, job.log.read_text()
    assert "job finished with 1 of 3 workers" in job.log.read_text()
    job.wait_until(lambda: not local_leftovers(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("is_launcher_late", [False, True])
def test_a_minority_does_not_wait_for_workers_that_will_not_restart(
    is_launcher_late: bool, tmp_path: Path, hosts: SshHosts
) -> None:
    job = Job(tmp_path, hosts, PROGRAM)
    process = job.launch("--host_timeout_seconds=100")
    job.inject(FAULTS["killed"])
    job.allow(5)
    job.wait_until(lambda: job.has_caught_up(0, 1))
    if is_launcher_late:
        hosts.hosts.cut(0)
    (tmp_path / "kill-0").touch()
    if is_launcher_late:
        # Worker 1 tries its own aggregator before it learns that worker 0 will not restart.
        time.sleep(5)
        hosts.hosts.heal(0)
    job.wait_until(lambda: "worker 0 was killed" in job.log.read_text())
    job.allow(5)
    assert process.wait(_SECONDS) == 137
    causes = "worker 0 was killed by SIGKILL; worker 2 was killed by SIGKILL."
    assert f"The job has lost its quorum: {causes}" in job.log.read_text()


@pytest.mark.slow
def test_the_coordinators_worker_does_not_wait_for_a_lost_majority(tmp_path, hosts):
    job = Job(tmp_path, hosts, PROGRAM)
    process = job.launch("--host_timeout_seconds=100")
    job.wait_until(lambda: job.has_caught_up(*WORKERS))
    # Otherwise the second victim could vote to evict the first one.
    hosts.hosts.cut(1)
    for victim in (1, 2):
        (tmp_path / f"kill-{victim}").touch()
    job.wait_until(lambda: all(f"worker {w} was killed" in job.log.read_text() for w in (1, 2)))
    hosts.hosts.heal(1)
    job.allow(5)
    assert process.wait(_SECONDS) == 137
    assert "2 worker(s) were killed, preempted or lost. Run the same" in job.log.read_text()
    causes = "worker 1 was killed by SIGKILL; worker 2 was killed by SIGKILL."
    assert f"The job has lost its quorum: {causes}" in job.log.read_text()


@pytest.mark.slow
def test_a_partitioned_worker_logs_why_it_waits_although_it_is_not_the_chief(tmp_path, hosts):
    job = Job(tmp_path, hosts, PROGRAM)
    for index in WORKERS:
        job.start_worker(index)
    job.inject(FAULTS["host_lost"])
    job.wait_until(lambda: "worker 2 has been unable to reach a majority" in job.log.read_text())
    hosts.hosts.heal(3)
    job.finish_with(list(WORKERS))
    assert [process.wait(_SECONDS) for process in job.processes.values()] == [0, 0, 0]


@pytest.mark.parametrize(("launcher", "fault", "restarts"), rows("tf_config"))
def test_with_plain_tf_config(
    launcher: str, fault: Fault, restarts: int, tmp_path: Path, hosts: SshHosts
) -> None:
    job = Job(tmp_path, hosts, PROGRAM)
    for index in WORKERS:
        job.start_worker(index)
    job.inject(fault)
    if restarts:
        assert job.processes[fault.victim].wait(_SECONDS) != 0
        job.start_worker(fault.victim)
    job.finish_with(survivors(fault, restarts))
    expected = dict.fromkeys(survivors(fault, restarts), 0)
    if fault.kind == "fail-late":
        expected[fault.victim] = 1
    elif fault.kind == "raise" and not restarts:
        # A scheduler judges the job by worker 0.
        expected[0] = JOB_FAILED_STATUS
    statuses = {index: job.processes[index].wait(_SECONDS) for index in expected}
    assert statuses == expected, job.log.read_text()
    if fault.kind == "unplug":
        # No launcher ends the unreachable worker, which waits for the others for 10 minutes.
        hosts.kill_started_processes(fault.victim + 1)
