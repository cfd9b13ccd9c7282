"""A job of real aggregators and sessions on loopback, whose processes can be replaced."""

from __future__ import annotations

import contextlib
import multiprocessing
import pathlib
import socket
import subprocess
import time
from collections.abc import Callable

import numpy as np

from benchmarks.scale.job import SmallModel, train_step
from tf_syncdist import cutoff
from tf_syncdist.cluster import service_process
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.policies import FifoPropagation, cutter
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire.credentials import Credentials

HOSTS = 3

_FORK = multiprocessing.get_context("fork")
_POLL_SECONDS = 0.05
_EPOCH_STEPS = 1000
# The longest time without any step.
_STALL_SECONDS = 180.0


class EnduranceJob:
    """One aggregator and one worker for each host.

    Attributes:
        steps: The number of steps that each worker has completed.
        coordinators: The host of the coordinator, as each worker last saw it.
        goal: The step at which the workers pause.
    """

    def __init__(self, folder: pathlib.Path, gradient_bytes: int, is_sharded: bool) -> None:
        self._is_sharded = is_sharded
        self._folder, self._gradient_bytes = folder, gradient_bytes
        self._addresses = [_free_address(host) for host in range(HOSTS)]
        self.aggregators: dict[int, subprocess.Popen] = {}
        self.workers: dict[int, multiprocessing.process.BaseProcess] = {}
        self.steps, self.coordinators = (_FORK.RawArray("q", HOSTS) for _ in range(2))
        self.goal = _FORK.RawValue("q", 0)

    def start_aggregator(self, host: int) -> None:
        log = self._folder / f"aggregator_{host}.log"
        command = service_process.command(self._addresses[host], insecure=True)
        with log.open("w") as file:
            self.aggregators[host] = subprocess.Popen(
                [*command, "--parent_fd=0"],
                env=service_process.environment(),
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
            )
        self.wait(lambda: "listening" in log.read_text(), f"aggregator {host} to listen")

    def start_worker(self, host: int) -> None:
        self.steps[host] = 0
        self.workers[host] = _FORK.Process(target=self._work, args=(host,), daemon=True)
        self.workers[host].start()

    def kill_host(self, host: int) -> None:
        if (aggregator := self.aggregators.pop(host, None)) is not None:
            aggregator.kill()
            aggregator.communicate(timeout=_STALL_SECONDS)
        if (worker := self.workers.pop(host, None)) is not None:
            worker.kill()
            worker.join(_STALL_SECONDS)

    def close(self) -> None:
        for host in range(HOSTS):
            self.kill_host(host)

    def pids(self) -> dict[str, int]:
        groups = {"aggregator": self.aggregators, "worker": self.workers}
        return {
            f"{kind} {h}": group[h].pid for kind, group in groups.items() for h in sorted(group)
        }

    def train(self, steps: int) -> None:
        """Lets all running workers complete that many more steps."""
        self.goal.value += steps
        goal = self.goal.value
        self.wait(lambda: all(self.steps[host] >= goal for host in self.workers), f"step {goal}")

    def wait(self, is_done: Callable[[], bool], what: str) -> None:
        steps, since = list(self.steps), time.monotonic()
        while not is_done():
            ended = [f"worker {h}" for h, one in self.workers.items() if not one.is_alive()]
            ended += [
                f"aggregator {h}" for h, a in self.aggregators.items() if a.poll() is not None
            ]
            if list(self.steps) != steps:
                steps, since = list(self.steps), time.monotonic()
            if ended or time.monotonic() - since > _STALL_SECONDS:
                raise RuntimeError(
                    f"The wait for {what} has failed at steps {steps}; ended processes: {ended}. "
                    "Run again with --logs to keep their output."
                )
            time.sleep(_POLL_SECONDS)

    def _work(self, worker: int) -> None:
        def log(text: str) -> None:
            with (self._folder / "workers.log").open("a") as file:
                file.write(f"{time.time():.2f} worker {worker}: {text}\n")

        # The aggregators must exit with the benchmark, however that ends.
        for aggregator in self.aggregators.values():
            aggregator.stdin.close()
        config = SessionConfig(
            addresses=tuple(self._addresses[:1]),
            worker=worker,
            num_workers=HOSTS,
            cutoff=serialize(cutoff.FullSync()),
            transport="tcp",
            credentials=Credentials(insecure=True),
            standbys=tuple(Standby(address, (i,)) for i, address in enumerate(self._addresses)),
        )
        session, model = Session(config, log), SmallModel()
        count_shards = session.spread if self._is_sharded else lambda: 1
        cut = cutter(FifoPropagation(), None, count_shards, HOSTS, True)
        controller = RunController(session, model, cut, lambda: None, log)
        if (started := session.wait_started()).in_progress:
            controller.start_at(started.epoch.step)
        gradient = np.ones(self._gradient_bytes // 4, "f4")
        while True:
            while controller.run >= self.goal.value:
                session.check()
                controller.answer_state_requests()
                time.sleep(_POLL_SECONDS)
            if controller.run % _EPOCH_STEPS == 0:
                session.ends.report_epoch(
                    pb.EpochBegun(fit=0, epoch=controller.run // _EPOCH_STEPS, step=controller.run)
                )
            train_step(controller, model, gradient)
            self.coordinators[worker] = session.first.terms.standby
            self.steps[worker] = controller.run


def _free_address(host: int) -> str:
    with contextlib.closing(socket.create_server((f"127.0.1.{1 + host}", 0))) as probe:
        return "{}:{}".format(*probe.getsockname())
