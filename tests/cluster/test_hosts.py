"""Jobs on several machines by one command, over a real sshd on each."""

import contextlib
import json
import os
import re
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from ..multi_worker.harness import forking_variables
from .ssh_hosts import PASSWORD, ROOT, SshHosts, SshLaunch
from .test_fault_table import FAULTS, PROGRAM, Job

pytestmark = pytest.mark.timeout(200)

_SECONDS = 150.0

# Each worker tells that it is there, and stays until it is told to end.
STAY = """
    import os, signal, sys, time
    signal.signal(signal.SIGINT, lambda *_: sys.exit("interrupted"))
    print("life", os.environ["TF_SYNCDIST_RESTARTS"])
    deadline = time.monotonic() + 120
    while not os.path.exists("end") and time.monotonic() < deadline:
        time.sleep(0.05)
"""


def test_tasks_start_where_they_belong_with_arguments_as_typed(
    hosts: SshHosts, tmp_path: Path
) -> None:
    script = """
        import json, os, subprocess, sys
        names = ("TF_SYNCDIST_TLS_KEY", "TF_SYNCDIST_TOKEN", "TF_CONFIG")
        found = [os.environ.get(name) for name in (*names, "MINE", "KERAS_MINE", "OTHER")]
        found[0] = open(found[0]).read()
        addresses = subprocess.check_output(["ip", "-4", "-o", "address"], text=True)
        print(json.dumps([found, sys.argv[1:], os.getcwd(), addresses]))
    """
    typed = ["--hosts=x", "a b", "", "$HOME `id` 'q\" \\", "line\nbreak", "*", "é", "-"]
    own = {"MINE": "$x\n'y'", "KERAS_MINE": "1", "OTHER": "stays here"}
    job = SshLaunch(hosts, tmp_path, script, "--env=MINE", "script.py", *typed, environment=own)
    assert job.wait() == 0, job.text
    found = dict(re.findall(r"^\[worker (\d)\] (\[.*\])$", job.text, re.MULTILINE))
    secrets = set()
    for index, host in enumerate((0, 1, 1, 2)):
        variables, arguments, directory, addresses = json.loads(found[str(index)])
        key, token, config, *given = variables
        cluster = json.loads(config)["cluster"]["worker"]
        assert json.loads(config)["task"] == {"type": "worker", "index": index}
        assert cluster[index].startswith(f"{hosts.addresses[host]}:")
        assert f" {hosts.addresses[host]}/" in addresses
        assert (arguments, directory) == (typed, str(tmp_path))
        assert given == [own["MINE"], "1", None if host else own["OTHER"]]
        secrets.add((key, token))
    ((key, token),) = secrets
    assert "PRIVATE KEY" in key and len(token) == 64


TRAIN = """
import keras
import numpy as np
import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(timeout_seconds=120)
x = np.random.default_rng(0).normal(size=(96, 4))
with strategy.scope():
    model = keras.Sequential([keras.layers.Dense(1)])
    model.compile("sgd", "mse")
model.fit(x, x[:, :1], batch_size=24, epochs=2, verbose=0)
print("weights", tf_syncdist.variables_sha256(model.variables))
"""


@pytest.mark.timeout(560)
def test_a_job_trains_on_all_machines(hosts: SshHosts, tmp_path: Path) -> None:
    job = SshLaunch(hosts, tmp_path, TRAIN, environment=forking_variables())
    assert job.wait(500) == 0, job.text
    found = re.findall(r"\[worker (\d)\] weights (\w+)", job.text)
    assert sorted(worker for worker, _ in found) == list("0123"), job.text
    assert len({weights for _, weights in found}) == 1
    assert "8 steps with 4 workers" in job.text


# A terminal at which somebody answers what ssh asks, with a password that is the first argument.
TERMINAL = r"""
import os, pty, sys, termios
pid, master = pty.fork()
if not pid:
    os.execvp(sys.argv[2], sys.argv[2:])
text = b""
while True:
    try:
        data = os.read(master, 1024)
    except OSError:
        break
    os.write(1, data)
    text += data
    for question, answer in ((b"[fingerprint])? ", "yes"), (b"password: ", sys.argv[1])):
        if question in text:
            text = b""
            os.write(master, answer.encode() + b"\n" * answer.isprintable())
print("echo", bool(termios.tcgetattr(master)[3] & termios.ECHO))
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def at_terminal(password: str = PASSWORD) -> dict[str, Any]:
    return {"prefix": [sys.executable, "-c", TERMINAL, password]}


def test_ssh_asks_its_own_questions_one_after_the_other(hosts: SshHosts, tmp_path: Path) -> None:
    hosts.trust(hosts.addresses[:1])
    try:
        job = SshLaunch(hosts, tmp_path, "print('done')")
        assert job.wait() == 2
        for address in hosts.addresses[1:3]:
            assert re.search(rf"{address}: ssh does not know .*\n +fix: ssh {address}\n", job.text)
        job = SshLaunch(hosts, tmp_path, "print('done')", **at_terminal())
        assert job.wait() == 0, job.text
    finally:
        hosts.trust(hosts.addresses)
    asked = re.findall(r"authenticity of host '([\d.]+) (?s:.*?)\? yes\n", job.text)
    assert asked == hosts.addresses[1:3]


def test_passwords_are_asked_for_one_after_the_other(hosts: SshHosts, tmp_path: Path) -> None:
    others = hosts.addresses[1:3]
    command = ("print('done')", "--hosts=" + ",".join(f"guest@{a}" for a in others), "script.py")
    job = SshLaunch(hosts, tmp_path, *command)
    assert job.wait() == 2
    for address in others:
        assert re.search(rf"{address}: ssh needs a pass.*\n.*ssh-copy-id guest@{address}", job.text)
    job = SshLaunch(hosts, tmp_path, *command, **at_terminal())
    assert job.wait() == 0 and "[worker 0] done" in job.text and "[worker 1] done" in job.text
    assert re.findall(r"guest@([\d.]+)'s password", job.text) == others
    # Ctrl-C in place of the first one.
    job = SshLaunch(hosts, tmp_path, *command, **at_terminal("\x03"))
    assert job.wait() == 130 and job.text.endswith("echo True\n"), job.text
    assert "Traceback" not in job.text


def test_a_machine_is_reached_by_a_jump_host_whose_key_is_not_known_yet(
    hosts: SshHosts, tmp_path: Path
) -> None:
    first, second, third, _ = hosts.addresses
    script = "import os; print('from', os.environ.get('SSH_CONNECTION'), os.environ['TF_CONFIG'])"
    command = (script, f"--hosts={first},behind", "script.py")
    hosts.configure(f"Host behind\n  HostName {third}\n  ProxyJump {second}\n")
    hosts.trust([third])
    try:
        job = SshLaunch(hosts, tmp_path, *command)
        assert job.wait() == 2
        assert re.search("behind: ssh does not know .*\n +fix: ssh behind\n", job.text), job.text
        job = SshLaunch(hosts, tmp_path, *command, **at_terminal())
        assert job.wait() == 0, job.text
    finally:
        hosts.configure("")
        hosts.trust(hosts.addresses)
    assert re.search(rf'\[worker 1\] from {second} .*"{first}:\d+", "{third}:\d+"', job.text)


def test_ctrl_c_ends_all_tasks_and_leaves_nothing(hosts: SshHosts, tmp_path: Path) -> None:
    job = SshLaunch(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    job.interrupt()
    assert job.wait() == 130
    assert job.text.count("interrupted") == 4
    assert job.text.endswith("[launcher] job was stopped by SIGINT\n")


def test_nothing_outlives_a_killed_launcher(hosts: SshHosts, tmp_path: Path) -> None:
    job = SshLaunch(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    job.interrupt(signal.SIGKILL)


def test_a_machine_that_is_cut_off_is_told_and_goes_on_when_it_is_back(
    hosts: SshHosts, tmp_path: Path
) -> None:
    job = SshLaunch(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    cut_at = time.monotonic()
    hosts.hosts.cut(2)
    third = hosts.addresses[2]
    job.wait_for(rf"no heartbeat from {third} .*\(worker 3\); the other workers continue")
    assert time.monotonic() < cut_at + 10
    hosts.hosts.heal(2)
    job.wait_for(f"{third} responds again")
    (tmp_path / "end").touch()
    assert job.wait() == 0, job.text


def test_a_lost_connection_is_made_anew_for_workers_that_may_start_again(
    hosts: SshHosts, tmp_path: Path
) -> None:
    flags = ("--max_restarts=1", "--host_timeout_seconds=15", "script.py")
    job = SshLaunch(hosts, tmp_path, STAY, *flags)
    job.wait_for("life 0", 4)
    hosts.close_ports(1, "22", "reject with tcp reset")
    try:
        hosts.end_sessions(1)
        job.wait_for(r"worker [12] was lost with the connection to .*; restarting it", 2)
        # As during a reboot, refused logins use up no restart.
        job.wait_for(r"Connection refused\); restarting it in 3 s \(1 of 1\)", 4)
    finally:
        hosts.open_ports(1)
    job.wait_for(r"\[worker [12]\] life [1-9]", 2)
    (tmp_path / "end").touch()
    assert job.wait() == 0, job.text


def test_a_host_that_stays_down_is_awaited_until_no_other_worker_runs(
    hosts: SshHosts, tmp_path: Path
) -> None:
    flags = ("--max_restarts=1", "--host_timeout_seconds=5", "script.py")
    job = SshLaunch(hosts, tmp_path, STAY, *flags)
    job.wait_for("life 0", 4)
    for host in (1, 2):
        hosts.close_ports(host, "22", "reject with tcp reset")
        hosts.end_sessions(host)
    try:
        try:
            job.wait_for("restarting it when its host answers again", 3)
        finally:
            hosts.open_ports(2)
        job.wait_for(r"\[worker 3\] life 1")
        assert "giving up" not in job.text
        (tmp_path / "end").touch()
        assert job.wait() == 255, job.text
    finally:
        hosts.open_ports(1)
    job.wait_for("giving up worker [12], because its host stays unreachable", 2)
    assert job.text.count("when its host answers again") == 3


# Stands for a job whose chief finishes at the file `end`, or saves on SIGTERM.
ENDS = """
    import json, os, signal, sys, time
    from tf_syncdist.cluster import departures, failed_tasks
    config = json.loads(os.environ["TF_CONFIG"])
    index, lost = config["task"]["index"], config["cluster"]["worker"][0]
    def save(*_):
        departures.record(checkpoint=f"backup-{index}.npz", checkpoint_position="epoch 2, step 7")
        sys.exit(143)
    signal.signal(signal.SIGTERM, save)
    print("life")
    while not (os.path.exists("end") and failed_tasks.is_host_down(lost)):
        time.sleep(0.02)
    departures.record(step=5, is_chief=index == 1)
    while index != 1 and not failed_tasks.how_it_failed(lost):
        time.sleep(0.02)
"""


@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_end_of_a_job_does_not_wait_for_a_lost_host(
    hosts: SshHosts, tmp_path: Path, is_stopped: bool
) -> None:
    # Both deadlines are beyond that of the test.
    flags = ("--host_timeout_seconds=900", "--grace_seconds=900", "--max_restarts=9", "script.py")
    job = SshLaunch(hosts, tmp_path, ENDS, f"--hosts={','.join(hosts.addresses[1:])}", *flags)
    job.wait_for("life", 3)
    hosts.hosts.cut(1)
    hosts.kill_started_processes(1)
    if is_stopped:
        job.interrupt(signal.SIGTERM)
        assert job.wait() == 143, job.text
        assert job.text.endswith(f"backup-2.npz on {hosts.addresses[3]} (epoch 2, step 7)\n")
    else:
        (tmp_path / "end").touch()
        assert job.wait() == 0 and "job finished with 2 of 3 workers" in job.text, job.text


# Each worker needs a moment after SIGTERM, and prints more than a pipe holds meanwhile.
SAVES = """
    import json, os, signal, sys, tempfile, time
    index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
    def save(*_):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(1)
        while os.path.exists(f"hold-{index}"):
            time.sleep(0.02)
        for _ in range(300):
            print("x" * 10_000)
        # Process IDs are not unique across hosts.
        tempfile.mkstemp(prefix="saved-", dir=".")
        sys.exit(143)
    signal.signal(signal.SIGTERM, save)
    print("life", os.environ["TF_SYNCDIST_RESTARTS"])
    time.sleep(120)
"""


def shut_down(hosts: SshHosts, host: int, keeps_connection: bool = False) -> None:
    """Signals the processes of a host's sessions as systemd does, their sshd first."""
    for pid in sorted(hosts.started_pids(host)):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if keeps_connection and Path(f"/proc/{pid}/cmdline").read_text().startswith("sshd"):
                continue
            for signum in (signal.SIGTERM, signal.SIGHUP):
                os.kill(pid, signum)


def test_a_host_shutdown_lets_workers_save_and_costs_one_restart(
    hosts: SshHosts, tmp_path: Path
) -> None:
    job = SshLaunch(hosts, tmp_path, SAVES, "--max_restarts=1", "script.py")
    job.wait_for("life 0", 4)
    # Worker 2 keeps the agent alive, so the restart of worker 1 goes to a host that is going down.
    (tmp_path / "hold-2").touch()
    shut_down(hosts, 1, keeps_connection=True)
    job.wait_for(r"worker 1 failed with exit code 143; restarting it in 0.5 s \(1 of 1\)")
    shut_down(hosts, 2)
    # The launcher reconnects at once, which must not cut the saving short.
    job.wait_for(r"\[worker 3\] life 1")
    assert len(list(tmp_path.glob("saved-*"))) == 2
    # Worker 1's restart was due before worker 3's, so the launcher has sent it by now.
    (tmp_path / "hold-2").unlink()
    (outcome,) = job.wait_for(r"worker 1 was lost with .*\n")
    assert outcome.endswith("restarting it in 3 s (1 of 1)\n"), job.text
    job.wait_for(r"\[worker [12]\] life 1", 2)
    assert len(list(tmp_path.glob("saved-*"))) == 3
    shut_down(hosts, 0)
    job.wait()
    assert not hosts.leftovers()
    assert len(list(tmp_path.glob("saved-*"))) == 7


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_host_that_returns_with_an_empty_disk_gets_the_jobs_code(
    hosts: SshHosts, tmp_path: Path, is_edited: bool
) -> None:
    project, disk = tmp_path / "project", tmp_path / "disk"
    project.mkdir()
    with hosts.mounted(1, disk, project):
        listed = f"--hosts={hosts.addresses[0]},{hosts.addresses[1]}"
        job = SshLaunch(hosts, project, STAY, listed, "--copy", "--max_restarts=1", "script.py")
        job.wait_for("life 0", 2)
        (disk / "script.py").unlink()
        (project / "backup-0123456789abcdef.claim").touch()
        if is_edited:
            (project / "script.py").write_text("print('edited')")
        hosts.kill_started_processes(1)
        job.wait_for("it failed the preflight check" if is_edited else r"\[worker 1\] life 1")
        assert os.listdir(disk) == ([] if is_edited else ["script.py"])
        assert ("has since changed" in job.text) == is_edited
        job.interrupt()
        assert job.wait() == 130


def test_machines_are_added_to_an_elastic_job(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third, _ = hosts.addresses
    (named := tmp_path / "hosts.txt").write_text(f"# Mine.\n{first}\n{second} slots=1\n")
    script = STAY + "    print('joins', os.environ.get('TF_SYNCDIST_JOIN'))\n"
    flags = ("--hostfile=hosts.txt", "--num_workers=1:2", "script.py")
    job = SshLaunch(hosts, tmp_path, script, *flags)
    job.wait_for("life 0")
    job.interrupt(signal.SIGTTIN)
    job.wait_for("life 0", 2)
    job.interrupt(signal.SIGTTIN)
    job.wait_for("no worker can be started; 2 of 2 workers")
    named.write_text(f"{named.read_text()}{third}:2\n")
    job.interrupt(signal.SIGTTIN)
    job.wait_for(f"{third} runs worker 2, worker 3 at")
    job.wait_for(r"\[worker [23]\] life 0", 2)
    (tmp_path / "end").touch()
    assert job.wait() == 0, job.text
    asked = re.findall(r"\[worker (\d)\] joins (\S+)", job.text)
    assert sorted(asked)[:2] == [("0", "None"), ("1", "None")]
    assert all(re.fullmatch(rf"{first}:\d+,{second}:\d+", where) for _, where in sorted(asked)[2:])


UNTIL_BOTH = """
import time
import keras
import numpy as np
import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(elastic=True, max_workers=2)
with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")

def look(*_):
    print("an epoch is over")
    model.stop_training = strategy.report().workers[1].contributed > 5
    # Who starts meanwhile needs the processor.
    time.sleep(0.2)

x = np.random.default_rng(0).normal(size=(96, 4))
watch = keras.callbacks.LambdaCallback(on_epoch_end=look)
model.fit(x, x[:, :1], batch_size=8, epochs=10**6, verbose=0, callbacks=[watch])
print("weights", tf_syncdist.variables_sha256(model.weights))
"""


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_a_machine_that_was_added_trains(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, *_ = hosts.addresses
    (named := tmp_path / "hosts.txt").write_text(f"{first}\n")
    flags = ("--hosts=hosts.txt", "--num_workers=1:1", "script.py")
    job = SshLaunch(hosts, tmp_path, UNTIL_BOTH, *flags, environment=forking_variables())
    job.wait_for("an epoch is over")
    named.write_text(f"{first}\n{second}\n")
    job.interrupt(signal.SIGTTIN)
    assert job.wait(400) == 0, job.text
    first, second = re.findall(r"weights (\w{64})", job.text)
    assert first == second and re.search("worker 1 took part in [1-9]", job.text), job.text


CHECK = """
import os
from tf_syncdist.cluster import own_place, roles
own_place.check_index(roles.role_of(os.environ))
"""


@pytest.mark.parametrize("is_named", [False, True])
def test_a_task_notices_that_it_has_the_index_of_another_machine(
    hosts: SshHosts, tmp_path: Path, is_named: bool
) -> None:
    names = [socket.gethostname(), "elsewhere.invalid"] if is_named else hosts.addresses[:2]
    said = []
    for index in range(2):
        task = {"type": "worker", "index": index}
        cluster = {"worker": [f"{name}:5000" for name in names]}
        config = json.dumps({"cluster": cluster, "task": task})
        log = tmp_path / f"{index}.log"
        environment = {"TF_CONFIG": config, "PYTHONPATH": str(ROOT)}
        process = hosts.hosts.start(0, [sys.executable, "-c", CHECK], log, environment)
        said.append((process.wait(_SECONDS), log.read_text()))
    assert said[0] == (0, "")
    assert f"the host of worker 0, {names[0]}:5000. Correct the task `index`" in said[1][1]


@pytest.mark.slow
def test_a_launcher_without_network_says_that_the_job_will_end(
    hosts: SshHosts, tmp_path: Path
) -> None:
    flags = (f"--hosts={','.join(hosts.addresses[1:])}", "--host_timeout_seconds=10", "script.py")
    job = SshLaunch(hosts, tmp_path, STAY, *flags)
    job.wait_for("life 0", 3)
    hosts.hosts.cut(0)
    assert job.wait() == 255
    assert job.text.count("the launcher may have lost its network; the job ends in") == 1
    assert "other workers continue" not in job.text


READ_STATUS = """
import json, pathlib, re, sys, time, urllib.error, urllib.request
log = pathlib.Path(sys.argv[2]).read_text()
(link,) = re.findall(r"launcher] the status page is at (\\S+)", log)
try:
    urllib.request.urlopen("http://127.0.0.1:8080/status.json", timeout=20)
    sys.exit("the page opens without its link")
except urllib.error.HTTPError as error:
    assert error.code == 401
deadline = time.monotonic() + 50
while time.monotonic() < deadline:
    try:
        status = json.load(urllib.request.urlopen(link + "status.json", timeout=20))
        if status.get("shard") == 0 and status["rounds"] == int(sys.argv[1]):
            sys.exit(0)
    except OSError as error:
        status = error
    time.sleep(0.2)
sys.exit(str(status))
"""


@pytest.mark.slow
def test_the_status_page_follows_a_failover(hosts: SshHosts, tmp_path: Path) -> None:
    job = Job(tmp_path, hosts, PROGRAM)
    process = job.launch("--status_port=8080")
    job.wait_until(lambda: job.has_caught_up(0, 1, 2))
    hosts.run(0, sys.executable, "-c", READ_STATUS, str(job.allowed), str(job.log))
    job.inject(FAULTS["first_host_lost"])
    job.allow(5)
    job.wait_until(lambda: job.has_caught_up(1, 2))
    hosts.run(0, sys.executable, "-c", READ_STATUS, str(job.allowed), str(job.log))
    job.finish_with([1, 2])
    assert process.wait(_SECONDS) == 0
    output = job.log.read_text()
    (link,) = re.findall(r"page is at (\S+)", output)
    assert re.fullmatch(r"http://127.0.0.1:8080/\w+/", link)


RUN = """
import os, sys, tf_syncdist
data = os.urandom(3_000_000)
results = tf_syncdist.run(lambda: (os.getenv("SSH_CONNECTION"), data), hosts=sys.argv[1:])
assert [result[1] == data for result in results] == [True, True]
assert results[0][0] is None and results[1][0].split()[2] == sys.argv[2]
try:
    tf_syncdist.run(lambda: 1 / 0, hosts=sys.argv[2])
except ZeroDivisionError as error:
    assert "in <lambda>" in str(error.__cause__)
else:
    sys.exit("no exception")
"""


def test_a_function_runs_on_other_hosts(hosts: SshHosts) -> None:
    variables = (f"PATH={hosts.client_path}", f"PYTHONPATH={ROOT}")
    hosts.run(0, "env", *variables, sys.executable, "-c", RUN, *hosts.addresses[:2])
