"""`--log_dir`, `--detach`, and the commands `status`, `logs` and `stop`."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from tf_syncdist.cluster import private_socket
from tf_syncdist.cluster.launcher.log_file import LOG_NAME, LogFile
from tf_syncdist.cluster.launcher.unfinished_lines import UnfinishedLines
from tf_syncdist.cluster.remote.files.file_selection import select_files
from tf_syncdist.cluster.unattended.job_record import DEFAULT_DIRECTORY, RECORD_NAME
from tf_syncdist.cluster.unattended.log_directory import LOCK_NAME
from tf_syncdist.cluster.unattended.log_reader import LogReader

from ..hosts import why_not
from .ssh_hosts import ROOT
from .test_launcher_end import assert_they_end
from .waiting import wait_until

pytestmark = pytest.mark.timeout(150)

CLI = (sys.executable, "-c", "import sys, tf_syncdist.cli as cli; sys.exit(cli.main())")
DETACH = ("launch", "--detach", "--num_workers=1", "script.py")
OTHER_USER = 65534

SCRIPT = """
import os, signal, sys, time
def save(*_):
    time.sleep(0.5)
    open("saved", "w").close()
    sys.exit(143)
signal.signal(signal.SIGTERM, save)
print("\\x1b[1mready\\x1b[0m")
open("ready", "w").close()
while not os.path.exists("end"):
    time.sleep(0.05)
raise ValueError("bad batch")
"""

CLEARS_LOGS = """
import shutil, sys
shutil.rmtree("logs")
print("cleared")
print("\\rbar 1/9\\rbar 2/9", end="", file=sys.stderr)
"""

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Runs `tf-syncdist`, checks its exit status, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    Path("script.py").write_text(SCRIPT)

    def run_command(*arguments: str, status: int = 0, prefix: Sequence[str] = ()) -> str:
        command = [*prefix, *CLI, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100)
        assert done.returncode == status, done
        return done.stdout + done.stderr

    yield run_command
    (tmp_path / "end").touch()


def test_a_detached_job_is_found_protected_and_stopped(run: Run, tmp_path: Path) -> None:
    pid = int(re.findall(r"as process (\d+)", run(*DETACH))[0])
    assert os.getsid(pid) == pid
    wait_until(Path("ready").exists)
    assert run("status").startswith("state: running\nworker 0 is running")
    assert re.search(rf"already running .*process {pid}", run(*DETACH, status=2))
    assert re.search("status 143 .*\njob was stopped by SIGTERM", run("stop"))
    assert Path("saved").exists()
    assert re.search(r"^\d{4}-\S+T\S+ \[worker 0\] ready$", run("logs"), re.MULTILINE)
    assert not any(path.stat().st_mode & 0o077 for path in Path(DEFAULT_DIRECTORY).iterdir())
    assert select_files(tmp_path / DEFAULT_DIRECTORY).files == []


def test_a_job_stays_reachable_when_its_directory_is_removed(run: Run) -> None:
    Path("script.py").write_text(CLEARS_LOGS + SCRIPT)
    launch = (*DETACH[:-1], "--log_dir=logs/long", "script.py")
    run(*launch)
    log, record = Path("logs/long", LOG_NAME), Path("logs/long", RECORD_NAME)
    wait_until(lambda: record.exists() and log.exists() and "bar 2/9" in log.read_text())
    assert re.search(r"\] cleared\n", run("logs", "logs/long"))
    assert "\n[worker 0] bar 2/9\n" in run("status", "logs/long")
    shutil.rmtree("logs")
    assert "already running" in run(*launch, status=2)
    Path("logs").rename("archive")
    assert "status 143" in run("stop", "logs/long")
    assert "status 143" in run("status", "archive/long", status=1)
    assert log.read_text().endswith("exiting with status 143\n")


def test_another_host_names_the_launcher_and_takes_over_only_after_its_end(run: Run) -> None:
    if reason := why_not():
        pytest.skip(reason)
    pid = int(re.findall(r"as process (\d+)", run(*DETACH))[0])
    # The other host has its own lock, as on a file system whose locks are local.
    Path("own.lock").touch()
    lock = Path(DEFAULT_DIRECTORY, LOCK_NAME)
    boot = f'ip link set lo up; hostname login2; mount --bind own.lock {lock}; exec "$@"'
    other = ("unshare", "--net", "--uts", "--mount", "sh", "-ec", boot, "sh")
    for command in (["status"], ["stop"], DETACH):
        assert f"process {pid} on {socket.gethostname()}" in run(*command, status=2, prefix=other)
    os.kill(pid, signal.SIGKILL)
    assert_they_end([pid])
    os.utime(Path(DEFAULT_DIRECTORY, RECORD_NAME), (0, 0))
    Path("script.py").write_text("")
    run("launch", f"--log_dir={DEFAULT_DIRECTORY}", *DETACH[2:], prefix=other)
    assert re.search("finished successfully\n.* on login2\n", run("status"))


def test_a_record_of_release_0_4_still_opens(run: Run) -> None:
    record = {"command": "c", "host": "login2", "pid": 7, "socket_name": "none", "started_at": 1.0}
    record |= {"ended_at": 2.0, "status": 0, "summary": "all done", "dropped_bytes": 0}
    Path(RECORD_NAME).write_text(json.dumps(record))
    assert "all done" in run("status", ".")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files for another user")
def test_a_directory_may_map_the_owner_of_new_files() -> None:
    # After setfsuid, new files belong to another user than the process, as under `root_squash`.
    code = f"""
import ctypes, os, pathlib, tempfile
from tf_syncdist.cluster.launcher.log_file import open_private
ctypes.CDLL(None).setfsuid({OTHER_USER})
with tempfile.TemporaryDirectory(dir="/tmp") as directory:
    for flags in (os.O_WRONLY | os.O_CREAT, os.O_RDONLY):
        print(os.geteuid(), os.fstat(open_private(pathlib.Path(directory, "log"), flags)).st_uid)
"""
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    assert output == f"0 {OTHER_USER}\n" * 2


def test_a_progress_bar_is_logged_at_intervals_and_other_lines_are_not() -> None:
    lines, logged = UnfinishedLines(), []
    for second in range(40):
        lines.update("worker 0", 2, b"%d" % min(second, 15), False, second)
        lines.update("worker 1", 1, b"the start of line %d" % second, True, second)
        logged += lines.take_due(second)
    assert logged == [("worker 0", text) for text in (b"2", b"12", b"15")]
    lines.update("worker 1", 1, b"", True, 40)
    assert lines.current() == [("worker 0", b"15")]


def test_following_ends_with_the_job_and_status_names_the_error(run: Run) -> None:
    run(*DETACH)
    with subprocess.Popen([*CLI, "logs", "-f"], stdout=subprocess.PIPE, text=True) as follower:
        assert any("ready" in line for line in follower.stdout)
        Path("end").touch()
        assert follower.stdout.read().endswith("[launcher] exiting with status 1\n")
    assert "worker 0 failed with exit code 1\nValueError: bad batch\n" in run("status", status=1)


def test_the_log_has_all_output_across_restarts(run: Run) -> None:
    Path("script.py").write_text("raise SystemExit('broken')")
    printed = run("launch", "--log_dir=logs", "--max_restarts=1", *DETACH[2:], status=1)
    logged = [line.partition(" ")[2] for line in Path("logs", LOG_NAME).read_text().splitlines()]
    assert "restarting it" in printed
    assert logged[1:-1] == printed.splitlines()


def test_a_detached_launch_reports_that_it_cannot_start(run: Run) -> None:
    assert "No job was launched" in run("stop", status=2)
    assert "missing.py" in run(*DETACH[:-1], "missing.py", status=2)
    assert "the job was not started" in run("status", status=1)


def test_a_job_of_several_workers_has_the_page_from_which_status_reads(run: Run) -> None:
    run("launch", "--detach", "--num_workers=2", "script.py")
    assert "dashboard: http://127.0.0.1:" in run("status")


def test_stop_does_not_signal_a_process_that_has_the_old_id(run: Run) -> None:
    run(*DETACH)
    path = Path(DEFAULT_DIRECTORY, RECORD_NAME)
    record = json.loads(path.read_text())
    os.kill(record["pid"], signal.SIGKILL)
    assert_they_end([record["pid"]])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        path.write_text(json.dumps(record | {"pid": bystander.pid}))
        assert "state: lost" in run("stop")
    assert bystander.returncode == 0
    Path("script.py").write_text("print('again')")
    assert run("launch", f"--log_dir={DEFAULT_DIRECTORY}", *DETACH[2:]) == "[worker 0] again\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as a second user")
def test_only_the_owner_is_served(run: Run) -> None:
    Path(RECORD_NAME).touch()
    os.chown(RECORD_NAME, OTHER_USER, -1)
    assert "belongs to another user" in run("stop", ".", status=2)
    name = private_socket.new_name()
    client = (
        f"import os, socket; os.setuid({OTHER_USER}); s = socket.socket({int(socket.AF_UNIX)}); "
        f"s.connect(b'\\0{name}'); print(s.recv(9))"
    )
    with closing(private_socket.PrivateListener(name, lambda peer: peer.sendall(b"served"))):
        assert subprocess.check_output([sys.executable, "-c", client], timeout=60) == b"b''\n"
        with private_socket.connect(name, 60) as own:
            assert own.recv(9) == b"served"


def test_the_outcome_is_recorded_on_a_full_disk(run: Run) -> None:
    if reason := why_not():
        pytest.skip(reason)
    Path("script.py").write_text("for _ in range(300): print('x' * 1000)")
    commands = """
        mkdir small; mount -t tmpfs -o size=128k none small
        "$@" launch --log_dir=small --num_workers=1 script.py >/dev/null; "$@" status small
    """
    shell = ["unshare", "--mount", "sh", "-ec", commands, "sh", *CLI]
    output = subprocess.check_output(shell, text=True, timeout=100)
    assert re.search(r"job finished successfully\nlog: dropped 2\d\d,\d+ bytes", output)


def test_the_log_keeps_its_limit_and_a_reader_misses_nothing(tmp_path: Path) -> None:
    log, reader = LogFile(tmp_path, max_bytes=2000), LogReader(tmp_path)
    lines = [b"%d" % number for number in range(300)]
    read: list[bytes] = []
    for start in range(0, len(lines), 30):
        log.write("worker 0", lines[start : start + 30])
        log.queue.flush(60)
        read += reader.new_lines()
    assert [line.split()[-1] for line in read] == lines
    (tmp_path / LOG_NAME).unlink()
    log.write("worker 0", [b"x" * 5000, b"last"])
    assert log.queue.close(60)
    assert 1000 <= sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2000
    assert (tmp_path / LOG_NAME).read_bytes().endswith(b" last\n")
