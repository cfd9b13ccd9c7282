"""`--ps_hosts` runs the `ps` tasks on hosts of their own, over a real sshd."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import forking_variables
from .ssh_hosts import ROOT, SshHosts, SshLaunch
from .test_fault_table import FAULTS, PROGRAM, WORKERS, Job
from .test_hosts import READ_STATUS, UNTIL_BOTH

pytestmark = pytest.mark.timeout(280)

_SECONDS = 150.0
SHOW = "import os; print(os.environ['TF_CONFIG'])"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--num_workers=2 --ps_hosts=localhost", "add --hosts=localhost:N"),
        ("--hosts=localhost --ps_hosts=localhost --num_ps=2", "num_ps=2, ps_hosts=localhost."),
        ("--hosts=localhost:2 --num_workers=1:2 --ps_hosts=localhost:2", "at most one `ps` task"),
        ("--hosts=localhost --ps_hosts=", "none in --ps_hosts"),
        ("--hosts=localhost --ps_hosts=localhost:2222", "number of `ps` tasks, from 1"),
        ("--hosts=localhost --ps_hosts=missing.txt", "cannot be read"),
    ],
)
def test_invalid_flags_are_rejected(launch, flags: str, message: str) -> None:
    job = launch("", *flags.split(), "script.py")
    assert job.wait() == 2
    assert message in job.text and "Traceback" not in job.text


@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ("--ps_hosts=ps.txt", [3, 2, 3]),
        ("--ps_hosts={0},custom@{1},{2}", [2, 0, 1]),
        ("--num_ps=3", [0, 1, 0]),
    ],
)
def test_placement(hosts: SshHosts, tmp_path: Path, flag: str, expected: list[int]) -> None:
    names = hosts.addresses
    (tmp_path / "ps.txt").write_text(f"{names[3]} slots=2\n{names[2]}  # Spare.\n")
    flags = (f"--hosts={names[0]},{names[1]}", flag.format(*names), "--grace_seconds=0.5")
    job = SshLaunch(hosts, tmp_path, SHOW, *flags, "script.py")
    assert job.wait() == 0, job.text
    cluster = json.loads(job.wait_for(r"\[worker 1\] (\{.*)")[0])["cluster"]
    found = {kind: [names.index(a.split(":")[0]) for a in own] for kind, own in cluster.items()}
    assert found == {"worker": [0, 1], "ps": expected}
    assert len({*cluster["worker"], *cluster["ps"]}) == 5


@pytest.mark.parametrize("copy", ["--copy", "--nocopy"])
def test_a_ps_host_gets_no_project_or_gpus(hosts: SshHosts, tmp_path: Path, copy: str) -> None:
    (project := tmp_path / "project").mkdir()
    flags = ("--hosts=localhost:2", f"--ps_hosts={hosts.addresses[1]}", "--grace_seconds=0.5")
    flags += (copy, "--env=CUDA_VISIBLE_DEVICES", "script.py")
    with hosts.mounted(1, tmp_path / "disk", project):
        job = SshLaunch(hosts, project, SHOW, *flags, environment={"CUDA_VISIBLE_DEVICES": "0,1"})
        assert job.wait() == 0, job.text
    assert not list((tmp_path / "disk").iterdir())
    assert not re.search(f"{hosts.addresses[1]}.*GPU", job.text)


def test_a_ps_host_must_pass_the_preflight_checks(hosts: SshHosts, tmp_path: Path) -> None:
    hosts.close_ports(3, "!= 22", "reject")
    try:
        job = SshLaunch(hosts, tmp_path, SHOW, f"--ps_hosts={hosts.addresses[3]}", "script.py")
        assert job.wait() == 2, job.text
    finally:
        hosts.open_ports(3)
    assert f"{hosts.addresses[3]}: port " in job.text and "[worker" not in job.text


def test_ps_hosts_count_toward_the_open_files(hosts: SshHosts, tmp_path: Path) -> None:
    flags = ("--hosts=localhost", f"--ps_hosts={hosts.addresses[1]}:20", "script.py")
    job = SshLaunch(hosts, tmp_path, SHOW, *flags, prefix=["prlimit", "--nofile=100"])
    assert job.wait() == 2 and "for 21 tasks on 2 hosts" in job.text, job.text


def start(hosts: SshHosts, directory: Path, *flags: str) -> tuple[Job, subprocess.Popen[bytes]]:
    """Trains some rounds with workers on hosts 1, 2 and 0, and a `ps` task on host 3."""
    job = Job(directory, hosts, PROGRAM)
    layout = "--hosts={1},{2},{0} --ps_hosts={3}".format(*hosts.addresses).split()
    process = job.launch(*layout, *flags)
    job.wait_until(lambda: job.has_caught_up(*WORKERS))
    return job, process


@pytest.mark.parametrize("restarts", [0, 1])
def test_a_job_survives_a_killed_ps_host(hosts: SshHosts, tmp_path: Path, restarts: int) -> None:
    job, process = start(hosts, tmp_path, f"--max_restarts={restarts}", "--status_port=8080")
    hosts.run(0, sys.executable, "-c", READ_STATUS, str(job.allowed), str(job.log))
    if not restarts:
        hosts.hosts.cut(3)
    hosts.kill_started_processes(3)
    job.allow(5)
    job.wait_until(lambda: "ps 0 was " in job.log.read_text())
    job.wait_until(lambda: job.log.read_text().count("aggregator listening") == 1 + restarts)
    job.wait_until(lambda: job.has_caught_up(*WORKERS))
    hosts.run(0, sys.executable, "-c", READ_STATUS, str(job.allowed), str(job.log))
    job.finish_with(list(WORKERS))
    assert process.wait(_SECONDS) == 0, job.log.read_text()
    assert ("job finished with 3 of 3 workers" in job.log.read_text()) == (not restarts)


def test_a_job_survives_worker_0(hosts: SshHosts, tmp_path: Path) -> None:
    job, process = start(hosts, tmp_path)
    job.inject(FAULTS["first_killed"])
    job.finish_with([1, 2])
    assert process.wait(_SECONDS) == 0, job.log.read_text()


RUN = """
import json, os, sys, tf_syncdist
options = {"hosts": sys.argv[1:2], "ps_hosts": sys.argv[2:], "grace_seconds": 0.5}
(config,) = tf_syncdist.run(lambda: json.loads(os.environ["TF_CONFIG"]), **options)
assert [address.split(":")[0] for address in config["cluster"]["ps"]] == sys.argv[2:]
"""


def test_run_returns_the_results_of_the_workers_only(hosts: SshHosts) -> None:
    variables = (f"PATH={hosts.client_path}", f"PYTHONPATH={ROOT}")
    hosts.run(0, "env", *variables, sys.executable, "-c", RUN, *hosts.addresses[:3])


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_an_elastic_fit_gains_a_host_and_deletes_its_backup(
    hosts: SshHosts, tmp_path: Path
) -> None:
    first, second, third, _ = hosts.addresses
    (named := tmp_path / "hosts.txt").write_text(first)
    flags = ("--hosts=hosts.txt", f"--ps_hosts={third}", "--num_workers=1:1", "script.py")
    script = UNTIL_BOTH.replace("[watch]", "[watch, tf_syncdist.callbacks.BackupAndRestore('b')]")
    job = SshLaunch(hosts, tmp_path, script, *flags, environment=forking_variables())
    job.wait_for("an epoch is over", 3)
    assert (tmp_path / "b").exists()
    named.write_text(f"{first}\n{second}\n")
    job.interrupt(signal.SIGTTIN)
    assert job.wait(400) == 0, job.text
    one, other = re.findall(r"weights (\w{64})", job.text)
    assert one == other and re.search("worker 1 took part in [1-9]", job.text), job.text
    assert not [file for file in tmp_path.glob("b/**/*") if file.is_file()]
