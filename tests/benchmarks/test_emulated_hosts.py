"""The hosts of the benchmarks behave like separate machines."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from ..hosts import Hosts, why_not

ROOT = Path(__file__).parents[2]
ECHO = """
import socket
server = socket.create_server(("", 5000))
print(flush=True)
peer, _ = server.accept()
while data := peer.recv(2**20):
    peer.sendall(data)
"""
CLIENT = """
import json, os, socket, sys, time
peer, seconds = socket.create_connection((sys.argv[1], 5000)), []
for data in map(os.urandom, [1] * 5 + [100_000]):
    began = time.monotonic()
    peer.sendall(data)
    assert peer.recv(len(data), socket.MSG_WAITALL) == data
    seconds.append(time.monotonic() - began)
control = peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 5).decode()
print(json.dumps([min(seconds), control]))
"""
IDENTITY = """
import os
print(os.getcwd(), os.readlink("/proc/self") == str(os.getpid()))
print(os.readlink("/proc/self/ns/pid"), os.readlink("/proc/self/ns/net"))
"""


@pytest.fixture(scope="module", autouse=True)
def _needs_namespaces():
    if reason := why_not():
        pytest.skip(reason)


def output_of(prefix, program, *arguments):
    command = [*prefix, sys.executable, "-c", program, *arguments]
    return subprocess.check_output(command, cwd=ROOT, text=True, timeout=60)


def round_trip(hosts):
    """Returns the seconds and the congestion control between hosts 0 and 1."""
    command = [*hosts.prefix(1), "timeout", "60", sys.executable, "-c", ECHO]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        return json.loads(output_of(hosts.prefix(0), CLIENT, hosts.addresses[1]))


@pytest.mark.parametrize("count", [2, 3])
def test_links_have_the_requested_round_trip(count):
    with Hosts(count, gbps=1.0, rtt_ms=200) as hosts:
        seconds, control = round_trip(hosts)
    assert 0.2 <= seconds < 0.4 and control == "cubic"


def test_a_forked_worker_is_on_the_same_host_as_a_started_one():
    with Hosts(2) as hosts:
        first, second = (output_of(hosts.prefix(host, ROOT), IDENTITY) for host in range(2))
        enter = f"from benchmarks.hosts import entering; entering.fork_into({hosts.init_pid(1)})"
        assert output_of([], enter + IDENTITY) == second
    assert {*first.split()[-2:]}.isdisjoint(second.split())


def test_a_killed_host_works_after_a_reboot(tmp_path):
    with Hosts(2) as hosts:
        sleeper = hosts.start(1, ["sleep", "600"], tmp_path / "log")
        hosts.kill(1)
        assert sleeper.returncode and not hosts.pids(1)
        hosts.reboot(1)
        assert round_trip(hosts)[1] == "cubic"
