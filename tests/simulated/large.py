"""Simulates the start, the failover and the end of a large job, and counts its control traffic.

    python -m tests.simulated.large --machines=64

Each machine has one worker, and the first machine is lost after a few steps. The last line of the
output has the figures as JSON. Computation and bandwidth take no simulated time, so this shows
whether the protocol is correct and what it sends, not whether real services keep up.
"""

import argparse
import collections
import json
import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np

from tf_syncdist.control.shard_config import MAX_SHARDS
from tf_syncdist.propagation.policies import FifoPropagation, cutter
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.transport.connection import scout
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire import messages

from . import faults, hosts, program
from .job import Job, Result, Settings
from .server import Server

_COMPUTE_SECONDS = 0.2
# Simulated time allowed for each phase.
_DEADLINE_SECONDS = 60.0


class OneHotProgram(program.Program):
    """Marks contributors by their position in a slice, since 8**worker overflows in large jobs."""

    def __init__(self, session: Session, *args: Any) -> None:
        with mock.patch.object(program, "_BASE", 1.0):
            super().__init__(session, *args)
        self._size = min(self._workers, MAX_SHARDS) * self._workers
        self.weights = np.zeros(self._size, "f4")

    def make_controller(self, session: Session, store: Any, _: object, *args: Any) -> RunController:
        cut = cutter(FifoPropagation(), 4 * self._workers, session.spread, self._workers)
        return RunController(session, store, cut, *args)

    def do_run(self, compute: Callable[[], float]) -> None:
        controller, self.result = self.controller, None
        mode = controller.begin(self)
        if mode is Mode.COMPUTE:
            compute()
            gradient = np.zeros(self._size, "f4")
            gradient[self._session.config.worker :: self._workers] = 1.0
            (self.result,) = controller.all_reduces.exchange([gradient])
        elif mode is Mode.REPLAY:
            (self.result,) = controller.all_reduces.stored(
                controller.all_reduces.plans.of([TensorSpec("float32", (self._size,))])
            )
        if self.result is not None:
            self.weights = self.weights + self.result
        controller.finish(self, [np.array(controller.run)] if mode is Mode.COMPUTE else None)

    def validate(self, compute: Callable[[], float]) -> None:
        """Skips the validation, whose check cannot tell more than 53 workers apart."""

    def contributors(self, wanted: int) -> list[str]:
        """Returns an empty string for each slice that is not a mean over distinct workers."""
        used = [row[row != 0] for row in self.result.reshape(-1, self._workers)]
        return ["ok" if len(u) and np.allclose(u, wanted / len(u)) else "" for u in used]


class LargeJob(Job):
    """Runs the scenario in place of random faults.

    Attributes:
        figures: For each phase, its duration and its traffic.
    """

    def __init__(self, machines: int, runs_to_end: bool, seed: int = 0) -> None:
        super().__init__(seed, Settings((), workers=machines))
        self.faults, self.done, self._runs_to_end = self, [], runs_to_end
        self.figures: dict[str, Any] = {"machines": machines}
        self._counts: collections.Counter[str] = collections.Counter()

    def compute(self) -> float:
        self.world.sleep(_COMPUTE_SECONDS)
        return 0.0

    def run(self) -> Result:
        decode, answer, counts = messages.decode, Server.answer, self._counts

        def count_message(kind: type, data: bytes) -> Any:
            header, payload = decode(kind, data)
            body = header.WhichOneof("body")
            if body in ("state", "state_ack", "want_state"):
                counts["state_bytes"] += len(data)
            elif body in ("hello", "welcome"):
                counts["handshake_bytes"] += len(data)
            return header, payload

        def count_beat(server: Server, request: Any) -> Any:
            if isinstance(request, pb.BeatRequest):
                counts["heartbeats" if request.incarnation else "probes"] += 1
            return answer(server, request)

        with (
            mock.patch.object(hosts, "Program", OneHotProgram),
            mock.patch.object(messages, "decode", count_message),
            mock.patch.object(Server, "answer", count_beat),
            # The simulated network ignores the padding of a link test, but would hold its copies.
            mock.patch.object(scout, "_PADDING", b""),
        ):
            result = super().run()
        if self._runs_to_end:
            self.figures["end"] = dict(counts)
        return result

    def happen(self) -> None:
        survivors = self.hosts[1:]
        self._measure("start", self.hosts, 1)
        self.figures["shards"] = len(self.hosts[0].session.shards)
        self._measure("step", self.hosts, 2)
        # In the middle of a step's computation, so that the step needs a failover.
        self.world.sleep(_COMPUTE_SECONDS / 2)
        faults.lose_host(self, self.hosts[0])
        # The simulator compares the weights after a step when the next one is complete.
        self._measure("failover", survivors, max(host.run for host in survivors) + 2)
        members = survivors[0].session.job_state.members
        assert all(host.number in members for host in survivors), "a healthy worker was evicted"
        if not self._runs_to_end:
            self.world.stop()
            self.world.sleep(1.0)

    def _measure(self, phase: str, group: list[hosts.Host], step: int) -> None:
        began = self.world.now
        while behind := sum(host.run < step for host in group):
            assert self.world.now < began + _DEADLINE_SECONDS, f"{behind} workers stall: {phase}"
            self.world.sleep(0.01)
        self.figures[phase] = {"seconds": round(self.world.now - began, 2), **self._counts}
        self._counts.clear()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--machines", type=int, default=32, help="at least 3")
    parser.add_argument("--to_end", action="store_true", help="also count the end of the job")
    args = parser.parse_args()
    job = LargeJob(args.machines, args.to_end)
    wrong = job.run().wrong
    print(json.dumps({**job.figures, "error": wrong[:1000]}))
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
