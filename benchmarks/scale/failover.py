"""Starts a job on loopback addresses with the default timers, and kills its first machine."""

from __future__ import annotations

import contextlib
import pathlib
import socket
from typing import Any

from benchmarks.scale.job import ScaleJob

_SLICE_BYTES = 4096
_STEPS = 5


def measure(machines: int, folder: pathlib.Path, timeout_seconds: float) -> dict[str, Any]:
    addresses = [_free_address(machine) for machine in range(machines)]
    job = ScaleJob(addresses, folder, machines * _SLICE_BYTES, _SLICE_BYTES, timeout_seconds)
    everyone, survivors = range(machines), range(1, machines)
    with contextlib.closing(job):
        for _ in everyone:
            job.start_machine()
        start_seconds = job.run_to(1, everyone)
        job.run_to(_STEPS, everyone)
        job.kill_machine(0)
        failover_seconds = job.run_to(_STEPS + 1, survivors)
        job.run_to(2 * _STEPS, survivors)
    return {
        "machines": machines,
        "shards": job.shards[-1],
        "start_seconds": round(start_seconds, 2),
        "failover_seconds": round(failover_seconds, 2),
        "members_after_failover": job.members[-1],
    }


def _free_address(machine: int) -> str:
    with socket.create_server((f"127.0.{1 + machine // 250}.{1 + machine % 250}", 0)) as probe:
        return "{}:{}".format(*probe.getsockname())
