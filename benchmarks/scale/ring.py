"""Counts the bytes on the busiest link of a job, with a network namespace for each machine."""

from __future__ import annotations

import contextlib
import functools
import pathlib
import subprocess
from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.hosts import entering
from benchmarks.hosts.namespaces import DEVICE, Hosts
from benchmarks.scale.job import ScaleJob
from tf_syncdist.transport.connection import scout
from tf_syncdist.transport.session import reconnection

# The smallest size that is spread over all shards.
_GRADIENT_BYTES = 2**22
_STEPS = 2
# Slow enough that the links set the pace, and not the shared cores.
_GBPS = 0.02
# Many machines share few cores here, and only bytes are counted. With the default timers, starved
# services would miss probes, and their shards would fail over and be sent twice.
_PATIENCE = 30.0
_DETECTION_SECONDS = 3.0 * _PATIENCE


def measure(machines: int, folder: pathlib.Path, timeout_seconds: float) -> dict[str, Any]:
    everyone = range(machines)
    with Hosts(machines) as hosts:
        names = [pathlib.Path(hosts.file_of(host)).name for host in everyone]
        _add_static_neighbours(names, hosts.addresses)
        addresses = [f"{address}:5000" for address in hosts.addresses]
        job = ScaleJob(
            addresses, folder, _GRADIENT_BYTES, None, timeout_seconds, _DETECTION_SECONDS
        )
        with contextlib.closing(job):
            for host in everyone:
                enter = functools.partial(_enter, hosts.file_of(host))
                job.start_machine(("ip", "netns", "exec", names[host]), enter)
            job.run_to(1, everyone)
            for host in everyone:
                hosts.limit(host, _GBPS)
            job.run_to(2, everyone)
            before = _received_bytes(job)
            job.run_to(2 + _STEPS, everyone)
            busiest = max(_received_bytes(job) - before) / _STEPS / _GRADIENT_BYTES
    ring = 2 * (machines - 1) / machines
    return {
        "machines": machines,
        "shards": job.shards[0],
        "busiest_link_in_gradients": round(busiest, 2),
        "ring_link_in_gradients": round(ring, 2),
        "times_a_ring": round(busiest / ring, 2),
    }


def _enter(namespace: str) -> None:
    scout._ANSWER_SECONDS *= _PATIENCE
    scout._MEASURE_SECONDS *= _PATIENCE
    reconnection._PAUSE_SECONDS *= _PATIENCE
    entering.enter_network(namespace)


def _add_static_neighbours(names: Sequence[str], addresses: Sequence[str]) -> None:
    """Adds static ARP entries, because all namespaces share a table of 1,024 dynamic ones."""
    macs = [f"02:00:00:00:00:{host + 1:02x}" for host in range(len(names))]
    entries = [
        f"neighbour replace {address} lladdr {mac} dev {DEVICE} nud permanent"
        for address, mac in zip(addresses, macs, strict=True)
    ]
    for name, mac in zip(names, macs, strict=True):
        batch = "\n".join([f"link set {DEVICE} address {mac}", *entries])
        command = ["ip", "-n", name, "-batch", "-"]
        subprocess.run(command, input=batch, text=True, check=True, timeout=60)


def _received_bytes(job: ScaleJob) -> np.ndarray:
    tables = (pathlib.Path(f"/proc/{worker.pid}/net/dev").read_text() for worker in job.workers)
    return np.array([int(table.partition(f"{DEVICE}:")[2].split()[0]) for table in tables])
