"""Jobs on several machines by one command, over a real sshd on each."""

import json
import os
import re
import shutil
import signal
import socket
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.machines.hosts import Host, parse

from .ssh_hosts import PASSWORD, ROOT, NoSshError, SshHosts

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


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshHosts]:
    """Three hosts that know each other."""
    try:
        found = SshHosts(3, tmp_path_factory.mktemp("ssh"))
    except NoSshError as reason:
        pytest.skip(str(reason))
    with found:
        yield found


class Launched:
    """A launcher on the first of some hosts, with a worker on each and two on the second."""

    def __init__(
        self, hosts: SshHosts, directory: Path, script: str, *arguments: str, **options: Any
    ) -> None:
        (directory / "script.py").write_text(textwrap.dedent(script))
        self._log = directory / "log"
        self._log.unlink(missing_ok=True)
        first, second, third = hosts.addresses
        named = [f"--hosts={first},{second}:2,{third}"]
        command = arguments or ("script.py",)
        if command[0].startswith("--hosts="):
            named = []
        self._hosts = hosts
        self.process = hosts.launch(directory, *named, *command, log=self._log, **options)

    @property
    def text(self) -> str:
        """What it has printed so far."""
        return self._log.read_text(errors="replace")

    def wait(self, seconds: float = _SECONDS) -> int:
        """Returns its exit status."""
        return self.process.wait(seconds)

    def interrupt(self, signum: int = signal.SIGINT) -> None:
        """Sends a signal to the launcher itself."""
        for pid in self._hosts.hosts.pids(0):
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            if words[1:3] == [b"-m", b"tf_syncdist.launch"]:
                os.kill(pid, signum)

    def wait_for(self, pattern: str, count: int = 1) -> list[str]:
        """Waits until so many matches of a pattern have come, and returns them all."""
        deadline = time.monotonic() + _SECONDS
        while len(found := re.findall(pattern, self.text)) < count:
            assert time.monotonic() < deadline and self.process.poll() is None, self.text
            time.sleep(0.05)
        return found


def left(hosts: SshHosts, before: Sequence[set[int]]) -> list[str]:
    """Returns the processes that are more than before on any host, once they had time to end."""
    deadline = time.monotonic() + 20
    while True:
        more = [pid for host, old in enumerate(before) for pid in set(hosts.hosts.pids(host)) - old]
        if not more or time.monotonic() > deadline:
            return [Path(f"/proc/{pid}/cmdline").read_text() for pid in more]
        time.sleep(0.05)


@pytest.fixture
def before(hosts: SshHosts) -> Sequence[set[int]]:
    """The processes of each host before a job."""
    return [set(hosts.hosts.pids(host)) for host in range(3)]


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
    job = Launched(hosts, tmp_path, script, "--env=MINE", "script.py", *typed, environment=own)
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
    core_only = Path(__file__).parents[1] / "core_only"
    path = os.pathsep.join([str(core_only), str(ROOT)])
    job = Launched(hosts, tmp_path, TRAIN, environment={"PYTHONPATH": path})
    # Four processes import TensorFlow, which takes minutes on a busy machine.
    assert job.wait(500) == 0, job.text
    found = re.findall(r"\[worker (\d)\] weights (\w+)", job.text)
    assert sorted(worker for worker, _ in found) == list("0123"), job.text
    assert len({weights for _, weights in found}) == 1
    assert "8 steps with 4 workers" in job.text


def test_what_is_missing_is_said_of_all_machines_at_once(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third = hosts.addresses
    (empty := tmp_path / "empty").mkdir()
    other = shutil.copytree(ROOT / "tf_syncdist", tmp_path / "other")
    (other / "errors.py").write_text("")
    (directory := tmp_path / "job").mkdir()
    hosts.run(1, "mount", "--bind", empty, directory)
    hosts.run(2, "mount", "--bind", other, ROOT / "tf_syncdist")
    try:
        named = f"--hosts={first},{second},{third},198.18.0.99"
        job = Launched(hosts, directory, "", named, "script.py")
        assert job.wait() == 2
    finally:
        hosts.run(1, "umount", directory)
        hosts.run(2, "umount", ROOT / "tf_syncdist")
    said = [re.split("  +", line) for line in job.text.splitlines()]
    copy = f"tar -C {ROOT} -c tf_syncdist | ssh {third} 'tar -C {ROOT} --recursive-unlink -x'"
    unreachable = "no connection by ssh: connect to host 198.18.0.99 port 22: No route to host"
    assert sorted(said) == sorted(
        [
            ["The job was not started."],
            [""],
            ["machine", "what is missing", "what mends it"],
            [second, "script.py is not there", "add --copy"],
            [third, "another version of tf_syncdist", copy],
            ["198.18.0.99", unreachable, "ssh -v 198.18.0.99"],
        ]
    )


def test_an_interpreter_that_is_missing_can_be_copied(hosts: SshHosts, tmp_path: Path) -> None:
    (empty := tmp_path / "empty").mkdir()
    own = tmp_path / "env"
    (own / "bin").mkdir(parents=True)
    (own / "bin" / "python").symlink_to(Path(sys.executable).resolve())
    (own / "pyvenv.cfg").write_text(f"home = {Path(sys.executable).resolve().parent}\n")
    path = os.pathsep.join([str(ROOT), *(p for p in sys.path if p.endswith("site-packages"))])
    options = {"python": str(own / "bin" / "python"), "environment": {"PYTHONPATH": path}}
    hosts.run(2, "mount", "--bind", empty, own)
    third = hosts.addresses[2]
    try:
        job = Launched(hosts, tmp_path, "print('done')", **options)
        assert job.wait() == 2, job.text
        found = re.search(rf"{third}  no Python at {own}/bin/python  tar -C (.*)\n", job.text)
        assert found, job.text
        assert (
            found[1] == f"{tmp_path} -c env | ssh {third} 'tar -C {tmp_path} --recursive-unlink -x'"
        )
    finally:
        hosts.run(2, "umount", own)
    job = Launched(hosts, tmp_path, "print('done')", **options)
    assert job.wait() == 0 and job.text.count("done") == 4, job.text


def test_a_firewall_is_found_before_the_job_begins(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third = hosts.addresses
    hosts.close_ports(1, "!= 22")
    try:
        job = Launched(hosts, tmp_path, "")
        assert job.wait() == 2
    finally:
        hosts.open_ports(1)
    found = rf"{second}  not reached by {first}, {third} \(port \d+: no answer\)  (.*)"
    assert re.search(found, job.text), job.text
    # Those that the system picks.
    hosts.close_ports(1, ">= 30000")
    try:
        job = Launched(hosts, tmp_path, "print('done')")
        assert job.wait() == 0, job.text
    finally:
        hosts.open_ports(1)
    assert f"[launcher] {second}: not reached by {first}, {third}" in job.text
    assert "values travel over gRPC" in job.text and job.text.count("done") == 4


def test_the_scripts_folder_is_brought_along(hosts: SshHosts, tmp_path: Path) -> None:
    (empty := tmp_path / "empty").mkdir()
    (directory := tmp_path / "job").mkdir()
    (directory / "data" / "more").mkdir(parents=True)
    (directory / "data" / "more" / "numbers").write_bytes(bytes(range(256)) * 10_000)
    (directory / "link").symlink_to("data/more")
    (directory / "tool").write_text("#!/bin/sh\necho works")
    (directory / "tool").chmod(0o755)
    (directory / "env").mkdir()
    (directory / "env" / "pyvenv.cfg").touch()
    (directory / "other.py").write_text("VALUE = 7")
    script = """
        import hashlib, os, subprocess
        import other
        data = hashlib.sha256(open("link/numbers", "rb").read()).hexdigest()
        print("found", other.VALUE, data, subprocess.check_output("./tool").decode().strip())
    """
    hosts.run(1, "mount", "--bind", empty, directory)
    try:
        job = Launched(hosts, directory, script, "--copy", "script.py")
        assert job.wait() == 0, job.text
        lines = {line.partition("] ")[2] for line in job.text.splitlines() if "found" in line}
        assert len(lines) == 1 and "found 7" in job.text and "works" in job.text
        assert job.text.count("found") == 4
        names = {path.name for path in empty.rglob("*") if "__pycache__" not in path.parts}
        wanted = {"data", "more", "numbers", "link", "tool", "other.py", "script.py", "log"}
        assert names == wanted
        before = (empty / "data/more/numbers").stat().st_ino
        job = Launched(hosts, directory, "print('changed')", "--copy", "script.py")
        assert job.wait() == 0 and job.text.count("changed") == 4, job.text
        assert (empty / "data/more/numbers").stat().st_ino == before  # Not sent again.
    finally:
        hosts.run(1, "umount", directory)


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
        job = Launched(hosts, tmp_path, "print('done')")
        assert job.wait() == 2
        for address in hosts.addresses[1:]:
            assert re.search(rf"{address}  ssh does not know .*  ssh {address}\n", job.text)
        job = Launched(hosts, tmp_path, "print('done')", **at_terminal())
        assert job.wait() == 0, job.text
    finally:
        hosts.trust(hosts.addresses)
    asked = re.findall(r"authenticity of host '([\d.]+) (?s:.*?)\? yes\n", job.text)
    assert asked == hosts.addresses[1:]


def test_passwords_are_asked_for_one_after_the_other(
    hosts: SshHosts, tmp_path: Path, before: Sequence[set[int]]
) -> None:
    others = hosts.addresses[1:]
    command = ("print('done')", "--hosts=" + ",".join(f"guest@{a}" for a in others), "script.py")
    job = Launched(hosts, tmp_path, *command)
    assert job.wait() == 2
    for address in others:
        assert re.search(rf"{address}  ssh needs a pass.*  ssh-copy-id guest@{address}", job.text)
    job = Launched(hosts, tmp_path, *command, **at_terminal())
    assert job.wait() == 0 and "[worker 0] done" in job.text and "[worker 1] done" in job.text
    assert re.findall(r"guest@([\d.]+)'s password", job.text) == others
    # Ctrl-C in place of the first one.
    job = Launched(hosts, tmp_path, *command, **at_terminal("\x03"))
    assert job.wait() == 130 and job.text.endswith("echo True\n"), job.text
    assert "Traceback" not in job.text and not left(hosts, before)


def test_a_machine_is_reached_by_a_jump_host_whose_key_is_not_known_yet(
    hosts: SshHosts, tmp_path: Path, before: Sequence[set[int]]
) -> None:
    first, second, third = hosts.addresses
    script = "import os; print('from', os.environ.get('SSH_CONNECTION'), os.environ['TF_CONFIG'])"
    command = (script, f"--hosts={first},behind", "script.py")
    hosts.configure(f"Host behind\n  HostName {third}\n  ProxyJump {second}\n")
    hosts.trust([third])
    try:
        job = Launched(hosts, tmp_path, *command)
        assert job.wait() == 2
        assert re.search("behind +ssh does not know .*  ssh behind\n", job.text), job.text
        job = Launched(hosts, tmp_path, *command, **at_terminal())
        assert job.wait() == 0, job.text
    finally:
        hosts.configure("")
        hosts.trust(hosts.addresses)
    assert re.search(rf'\[worker 1\] from {second} .*"{first}:\d+", "{third}:\d+"', job.text)
    assert not left(hosts, before)


def test_ctrl_c_ends_all_tasks_and_leaves_nothing(
    hosts: SshHosts, tmp_path: Path, before: Sequence[set[int]]
) -> None:
    job = Launched(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    job.interrupt()
    assert job.wait() == 130
    assert job.text.count("interrupted") == 4
    assert job.text.endswith("[launcher] job was stopped by SIGINT\n")
    assert not left(hosts, before)


def test_nothing_outlives_a_killed_launcher(
    hosts: SshHosts, tmp_path: Path, before: Sequence[set[int]]
) -> None:
    job = Launched(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    job.interrupt(signal.SIGKILL)
    assert not left(hosts, before)


def test_a_machine_that_is_cut_off_is_told_and_goes_on_when_it_is_back(
    hosts: SshHosts, tmp_path: Path
) -> None:
    job = Launched(hosts, tmp_path, STAY)
    job.wait_for("life 0", 4)
    cut_at = time.monotonic()
    hosts.hosts.cut(2)
    third = hosts.addresses[2]
    job.wait_for(f"nothing has come from {third} .* worker 3 runs; the others go on without it")
    assert time.monotonic() < cut_at + 10
    hosts.hosts.heal(2)
    job.wait_for(f"{third} answers again, where worker 3 runs")
    (tmp_path / "end").touch()
    assert job.wait() == 0, job.text


def test_a_lost_connection_is_made_anew_for_workers_that_may_start_again(
    hosts: SshHosts, tmp_path: Path, before: Sequence[set[int]]
) -> None:
    job = Launched(hosts, tmp_path, STAY, "--max_restarts=20", "script.py")
    job.wait_for("life 0", 4)
    hosts.close_ports(1, "22", "reject with tcp reset")
    try:
        hosts.end_sessions(1)
        job.wait_for(r"worker [12] was lost with the connection to .*; starting it again", 2)
        job.wait_for(r"Connection refused\); starting it again", 2)
    finally:
        hosts.open_ports(1)
    job.wait_for(r"\[worker [12]\] life [1-9]", 2)
    (tmp_path / "end").touch()
    assert job.wait() == 0, job.text
    assert not left(hosts, before)


def test_machines_are_added_to_an_elastic_job(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third = hosts.addresses
    (named := tmp_path / "hosts.txt").write_text(f"# Mine.\n{first}\n{second} slots=1\n")
    script = STAY + "    print('joins', os.environ.get('TF_SYNCDIST_JOIN'))\n"
    flags = ("--hosts=hosts.txt", "--num_workers=1:2", "script.py")
    job = Launched(hosts, tmp_path, script, *flags)
    job.wait_for("life 0")
    job.interrupt(signal.SIGTTIN)
    job.wait_for("life 0", 2)
    job.interrupt(signal.SIGTTIN)
    job.wait_for("no worker can be started; 2 of 2 workers")
    named.write_text(f"{named.read_text()}{third}:2\n")
    job.interrupt(signal.SIGTTIN)
    job.wait_for(f"{third} takes part with worker 2 and worker 3")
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
    first, second, _ = hosts.addresses
    (named := tmp_path / "hosts.txt").write_text(f"{first}\n")
    path = os.pathsep.join([str(Path(__file__).parents[1] / "core_only"), str(ROOT)])
    flags = ("--hosts=hosts.txt", "--num_workers=1:1", "script.py")
    job = Launched(hosts, tmp_path, UNTIL_BOTH, *flags, environment={"PYTHONPATH": path})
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
    assert f"this one, which is that of worker 0, {names[0]}:5000. Set `index`" in said[1][1]


def test_what_is_no_machine_is_no_option_of_ssh_either(tmp_path: Path) -> None:
    for text in ("-oProxyCommand=x", "a,-v", "me@-x", "a;b", "a b", "a,,b", "fe80::1:2", "$(a)"):
        with pytest.raises(LaunchError, match="Expected machines as ssh knows them"):
            parse(text)
    for text in ("10.0.0.1:5000", "a:0"):
        with pytest.raises(LaunchError, match="Expected the number of workers behind the colon"):
            parse(text)
    with pytest.raises(LaunchError, match="cannot be read"):
        parse(str(tmp_path / "nowhere"))
    found = parse("10.0.0.1,me@gpu-2:4,[::1]:2,10.0.0.1:2")
    assert found == [Host("10.0.0.1", 3), Host("me@gpu-2", 4), Host("::1", 2)]
