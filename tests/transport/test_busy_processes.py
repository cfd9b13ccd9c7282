"""Real workers that hold the GIL for longer than their failure timeout."""

import os
import signal
from pathlib import Path

import pytest

from ..hosts import Hosts, why_not
from .test_kills import job
from .test_lost_hosts import Job

pytestmark = pytest.mark.timeout(200)


def test_a_busy_worker_is_waited_for_until_it_is_suspended() -> None:
    with job() as (service, workers):
        busy = workers[1]
        busy.go_on(2)
        os.kill(busy.pid, signal.SIGUSR1)
        busy.line("^free")
        busy.go_on(2)
        assert not [line for line in service.lines if "worker 1 missed" in line]
        os.kill(busy.pid, signal.SIGUSR1)
        busy.line("^busy")
        os.kill(busy.pid, signal.SIGSTOP)
        service.line("worker 1 missed its heartbeats")
        workers[0].forget()
        workers[0].go_on(3)


def test_the_aggregator_of_a_host_vouches_for_its_worker_to_other_hosts(tmp_path: Path) -> None:
    if reason := why_not():
        pytest.skip(reason)
    with Hosts(2, apart=False) as hosts:
        running = Job(hosts, tmp_path, b=0, detection_seconds=3.0, busy_round=3)
        running.allow(8)
        running.wait(8)
        running.end()
        assert "missed its heartbeats" not in running.logs()
        assert [line.split()[1] for line in running.done(0)] == ["01"] * 8
