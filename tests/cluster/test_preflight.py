"""Hosts as real clusters have them, over a real sshd: shells, environments and networks."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from .ssh_hosts import ROOT, SshHosts, SshLaunch

pytestmark = pytest.mark.timeout(200)

PRINT_CLUSTER = "import os; print(os.environ['TF_CONFIG'])"


def failed_checks(job: SshLaunch) -> dict[str, list[tuple[str, str]]]:
    """Returns the problems and fixes of a job that was not started, by host."""
    assert job.wait() == 2 and "Traceback" not in job.text, job.text
    found: dict[str, list[tuple[str, str]]] = {}
    for host, problem, fix in re.findall(r"^(\S+): (.*)\n    fix: (.*)", job.text, re.MULTILINE):
        found.setdefault(host, []).append((problem, fix))
    return found


def worker_addresses(job: SshLaunch) -> list[str]:
    assert job.wait() == 0, job.text
    config = json.loads(job.wait_for(r"\[worker 0\] (\{.*)")[0])
    return [address.rpartition(":")[0] for address in config["cluster"]["worker"]]


@contextlib.contextmanager
def interface(hosts: SshHosts, host: int, address: str, name: str = "fast0") -> Iterator[None]:
    """Gives a host a second interface on the same switch."""
    hosts.run(host, "ip", "link", "add", name, "link", "eth0", "up", "type", "macvlan")
    try:
        hosts.run(host, "ip", "address", "add", address, "dev", name)
        yield
    finally:
        hosts.run(host, "ip", "link", "delete", name)


def test_all_failed_checks_are_reported_at_once(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third, fourth = hosts.addresses
    (job_folder := tmp_path / "job").mkdir()
    (job_folder / "helper.py").write_text("VALUE = 1")
    (stale := tmp_path / "stale").mkdir()
    (stale / "helper.py").write_text("VALUE = 2")
    checkout = shutil.copytree(ROOT / "tf_syncdist", tmp_path / "checkout")
    (checkout / "errors.py").write_text("# edited")
    (checkout / "uncommitted.py").write_text("# mine")
    (libraries := tmp_path / "libraries").mkdir()
    for name in ("keras/__init__.py", "keras-3.0.1.dist-info/METADATA"):
        (file := tmp_path / "old" / name).parent.mkdir(parents=True)
        file.write_text("Name: keras\nVersion: 3.0.1\n")
    # If the package is installed, `ROOT` also holds the real Keras.
    environment = {"PYTHONPATH": f"{libraries}:{ROOT}"}
    listed = f"--hosts={first},{second},{third},{fourth},198.18.0.99"
    with (
        hosts.mounted(1, stale, job_folder),
        hosts.mounted(2, checkout, ROOT / "tf_syncdist"),
        hosts.mounted(3, tmp_path / "old", libraries),
    ):
        job = SshLaunch(
            hosts, job_folder, "import helper", listed, "script.py", environment=environment
        )
        checks = failed_checks(job)
        assert list(checks) == [second, third, fourth, "198.18.0.99"]
        different = "it would run different code: missing script.py; another version of helper.py"
        assert checks[second] == [(different, "add --copy")]
        assert f"has keras 3.0.1, but {first} has 3." in checks[fourth][0][0]
        assert checks["198.18.0.99"][0][0].endswith("port 22: No route to host")
        ((problem, fix),) = checks[third]
        assert problem.startswith("another version of tf_syncdist") and "(errors.py)" in problem
        hosts.run(0, "sh", "-c", f"PATH={hosts.client_path}; {fix}")
    assert (checkout / "errors.py").read_text() == (ROOT / "tf_syncdist/errors.py").read_text()
    assert (checkout / "errors.py.~1~").read_text() == "# edited"
    assert (checkout / "uncommitted.py").exists()


BASHRC = """
case $SSH_CONNECTION in
  *"{0} 22") read line ;;
  *"{1} 22") exec sh ;;
  *"{2} 22") echo broken profile >&2; exit 1 ;;
esac
"""


def test_a_shell_that_does_not_start_the_command_is_named(hosts: SshHosts, tmp_path: Path) -> None:
    others = hosts.addresses[1:]
    (hosts.home / ".bashrc").write_text(BASHRC.format(*others))
    listed = "--hosts=" + ",".join(f"custom@{address}" for address in others)
    checks = failed_checks(
        SshLaunch(hosts, tmp_path, "", listed, "--start_timeout_seconds=9", "script.py")
    )
    outcomes = ["did not finish within 9 s"] * 2 + ["failed (broken profile)"]
    for address, outcome in zip(others, outcomes, strict=True):
        ((problem, fix),) = checks[address]
        assert problem == f"ssh logged in, but the start of the login shell {outcome}"
        assert "~/.bashrc" in fix


@pytest.mark.parametrize(
    ("flag", "problem"),
    [
        ("--python=/no/python", "no Python at /no/python"),
        ("--python={tmp}/python", "python failed (libpython3.so: cannot open shared object file)"),
        ("--python={tmp}/old", "old is Python 3.13"),
        ("--setup=no_such_module load", "--setup command failed (.*no_such_module: .*not found)"),
        ("--workdir={tmp}/nowhere", "nowhere (No such file or directory)"),
        ("--network_interface=ib0", "no interface named ib0 has a usable address"),
    ],
)
def test_a_wrong_flag_is_named(flag: str, problem: str, hosts: SshHosts, tmp_path: Path) -> None:
    loader_error = "echo libpython3.so: cannot open shared object file >&2; exit 127"
    (tmp_path / "python").write_text(f"#!/bin/sh\n{loader_error}\n")
    (tmp_path / "old").write_text("#!/bin/sh\necho tf_syncdist python 3.13\n")
    for name in ("python", "old"):
        (tmp_path / name).chmod(0o755)
    host = hosts.addresses[1]
    job = SshLaunch(hosts, tmp_path, "", f"--hosts={host}", flag.format(tmp=tmp_path), "script.py")
    ((found, _),) = failed_checks(job)[host]
    assert re.search(problem.replace("(", r"\(").replace(")", r"\)"), found), found


def test_a_changed_host_key_is_not_called_unknown(hosts: SshHosts, tmp_path: Path) -> None:
    host = hosts.addresses[1]
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "k"], check=True
    )
    (tmp_path / "known").write_text(f"{host} {(tmp_path / 'k.pub').read_text()}")
    hosts.configure(f"UserKnownHostsFile {tmp_path}/known\n")
    checks = failed_checks(SshLaunch(hosts, tmp_path, "", f"--hosts={host}", "script.py"))
    assert checks[host][0][0] == f"its host key has changed: it does not match {tmp_path}/known:1"


def test_the_environment_of_a_module_system(hosts: SshHosts, tmp_path: Path) -> None:
    # This interpreter, like one from a module, only starts with the launcher's library path.
    wrapper = f'case $LD_LIBRARY_PATH in */launcher*) exec {sys.executable} "$@";; esac; exit 127'
    (tmp_path / "python-module").write_text(f"#!/bin/sh\n{wrapper}\n")
    (tmp_path / "python-module").chmod(0o755)
    (hosts.home / ".bashrc").write_text(
        "printf 'no newline'; export CUDA_VISIBLE_DEVICES=0,1,2,3\n"
        f"module() {{ export LD_LIBRARY_PATH=/$2 PATH={tmp_path}:$PATH; }}\n"
    )
    script = """
        import os
        print(*map(os.getenv, ["LD_LIBRARY_PATH", "CUDA_VISIBLE_DEVICES", "PATH"]), os.getcwd())
    """
    _, second, third, _ = hosts.addresses
    hosts.configure(f"Host alias\n  HostName {third}\n")
    flags = [
        f"--hosts=custom@{second},custom@{third},custom@alias",
        "--setup=module load cuda",
        "--python=python-module",
        "--workdir=~/job",
        "--copy",
    ]
    environment = {"LD_LIBRARY_PATH": "/launcher", "CUDA_VISIBLE_DEVICES": ""}
    job = SshLaunch(hosts, tmp_path, script, *flags, "script.py", environment=environment)
    assert job.wait() == 0, job.text
    found = sorted(job.wait_for(r"\[worker (\d)\] (/\S+) (\S+) ([^:]+):\S+ (\S+)", 3))
    common = os.path.dirname(sys.executable), str(hosts.home / "job")
    assert found == [
        ("0", "/cuda:/launcher", "0,1,2,3", *common),
        ("1", "/cuda:/launcher", "0", *common),
        ("2", "/cuda:/launcher", "1", *common),
    ]
    assert f"alias is the same host as {third}" in job.text
    assert f"{third}: GPUs: worker 1: 0, worker 2: 1" in job.text
    assert f"has 4 GPUs; for one worker per GPU, list it as 'custom@{second} slots=4'" in job.text
    assert "CUDA_VISIBLE_DEVICES is not forwarded" in job.text


def test_the_network_interface_can_be_chosen(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, *_ = hosts.addresses
    with interface(hosts, 0, "198.18.7.1/24"), interface(hosts, 1, "198.18.7.2/24", "fast1"):
        flags = (f"--hosts={first},{second}", "--network_interface=fast0,fast1", "script.py")
        job = SshLaunch(hosts, tmp_path, PRINT_CLUSTER, *flags)
        assert worker_addresses(job) == ["198.18.7.1", "198.18.7.2"]
    assert f"{second} runs worker 1 at 198.18.7.2 (fast1)" in job.text


def test_hosts_on_different_networks_are_not_blamed_on_a_firewall(
    hosts: SshHosts, tmp_path: Path
) -> None:
    first, second, *_ = hosts.addresses
    with interface(hosts, 0, "198.18.7.1/24"), interface(hosts, 1, "198.18.8.2/24"):
        flags = (f"--hosts={first},{second}", "--network_interface=fast0", "script.py")
        ((problem, fix),) = failed_checks(SshLaunch(hosts, tmp_path, "", *flags))[second]
    assert f"198.18.8.2 is unreachable from {first} (Network is unreachable)" in problem
    assert "different networks" in fix


def test_the_address_of_a_tunnel_is_not_used(hosts: SshHosts, tmp_path: Path) -> None:
    _, second, third, fourth = hosts.addresses
    hosts.trust([*hosts.addresses, "127.0.0.1", "198.18.9.1"])
    hosts.configure(
        f"Host tunnel\n  HostName 127.0.0.1\n  ProxyJump {third}\n"
        f"Host private\n  HostName 198.18.9.1\n  ProxyJump {fourth}\n"
    )
    with interface(hosts, 3, "198.18.9.1/24"):
        flags = (f"--hosts={second},tunnel,private", "script.py")
        job = SshLaunch(hosts, tmp_path, PRINT_CLUSTER, *flags)
        assert worker_addresses(job) == [second, third, fourth]


def test_a_firewall_is_found_before_the_job_starts(hosts: SshHosts, tmp_path: Path) -> None:
    first, second, third, _ = hosts.addresses
    hosts.close_ports(1, "!= 22", "reject with tcp reset")
    try:
        ((problem, fix),) = failed_checks(SshLaunch(hosts, tmp_path, ""))[second]
    finally:
        hosts.open_ports(1)
    assert re.fullmatch(rf"port \d+ at {second} is unreachable from {first}, .*{third} .*", problem)
    assert first in fix and third in fix
    hosts.close_ports(1, ">= 30000")
    try:
        job = SshLaunch(hosts, tmp_path, "print('done')")
        assert job.wait() == 0, job.text
    finally:
        hosts.open_ports(1)
    assert "(no answer), so gradients are sent over gRPC" in job.text
    assert job.text.count("done") == 4


@pytest.mark.slow
@pytest.mark.timeout(560)
@pytest.mark.usefixtures("hosts")  # Skips the test where there can be no hosts.
def test_24_hosts_behind_one_jump_host(tmp_path: Path) -> None:
    (settings := tmp_path / "ssh").mkdir()
    (folder := tmp_path / "job").mkdir()
    with SshHosts(26, settings) as cluster:
        _, jump, *targets = cluster.addresses
        cluster.configure(f"Host {' '.join(targets)}\n  ProxyJump {jump}\n")
        for _ in range(3):
            job = SshLaunch(
                cluster, folder, "print('done')", "--hosts=198.18.0.[3-26]", "script.py"
            )
            assert job.wait() == 0 and job.text.count("done") == 24, job.text
        assert "MaxStartups" not in (settings / "sshd1.log").read_text()
        assert not cluster.leftovers()


def test_a_dropped_handshake_is_retried(hosts: SshHosts, tmp_path: Path) -> None:
    _, jump, target, _ = hosts.addresses
    proxy = f"sh -c 'mkdir {tmp_path}/1 || mkdir {tmp_path}/2 || exec ssh -W %h:%p {jump}' 2>&-"
    (tmp_path / "proxy").write_text(proxy.replace("%h:%p", f"{target}:22"))
    hosts.configure(f"Host {target}\n  ProxyCommand sh {tmp_path}/proxy\n")
    job = SshLaunch(hosts, tmp_path, "print('done')", f"--hosts={target}", "script.py")
    assert job.wait() == 0 and (tmp_path / "2").exists(), job.text
