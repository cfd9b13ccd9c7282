"""The worker processes of one system, which are reused for all workloads."""

from __future__ import annotations

import json
import pathlib
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.common import processes, turns
from benchmarks.peers.systems import System

# Limits the life of a hung worker if the benchmark itself was killed.
_MAX_LIFETIME_SECONDS = 4 * 3600


class Job:
    """Starts its workers on first use, and again after `kill`.

    Args:
        system: The system to run.
        flags: Additional flags of the workers.
        directory: The directory for their logs.
    """

    def __init__(self, system: System, flags: Sequence[str], directory: pathlib.Path) -> None:
        self.system = system
        self._flags = flags
        self._directory = directory
        self._workers: list[turns.TurnProcess] = []

    def send(self, line: str) -> None:
        """Sends a line to all workers."""
        if not self._workers:
            self._start()
        for worker in self._workers:
            worker.send(line)

    def receive(self, deadline: float) -> list[dict[str, Any]]:
        """Returns the answers of all workers; see `TurnProcess.receive`."""
        return [worker.receive(deadline) for worker in self._workers]

    def kill(self) -> None:
        """Kills all workers."""
        while self._workers:
            self._workers.pop().kill()

    def _start(self) -> None:
        name = self.system.name
        addresses = processes.free_addresses(self.system.workers)
        for rank in range(self.system.workers):
            config = {"cluster": {"worker": addresses}, "task": {"type": "worker", "index": rank}}
            worker = turns.TurnProcess(
                f"{name}-{rank}",
                "benchmarks.peers.worker",
                [
                    f"--system={name}",
                    f"--rank={rank}",
                    f"--coordinator={addresses[0]}",
                    *self._flags,
                ],
                self._directory,
                give_up_at=time.time() + _MAX_LIFETIME_SECONDS,
                environment=self.system.environment() | {"TF_CONFIG": json.dumps(config)},
            )
            self._workers.append(worker)
