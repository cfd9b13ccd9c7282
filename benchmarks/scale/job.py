"""A job of real services and real sessions without TensorFlow, driven step by step. Linux only."""

from __future__ import annotations

import multiprocessing
import pathlib
import subprocess
import time
from collections.abc import Callable, Collection, Sequence

import numpy as np

from tf_syncdist import cutoff
from tf_syncdist.cluster import service_process
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.policies import FifoPropagation, cutter
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire.credentials import Credentials

_FORK = multiprocessing.get_context("fork")
_POLL_SECONDS = 0.1


class SmallModel:
    """One small variable: the variable store and the call site that `RunController` needs."""

    unlike_replay, local_steps, synchronized, outputs = "", None, False, None
    carried = None

    def __init__(self) -> None:
        self.weights = np.zeros(4, "f4")

    def specs(self, *_: object) -> list[tuple]:
        return [("weights", "float32", self.weights.shape)]

    def record_step(self, _: object) -> None:
        """There is only one `fit`, so every variable is current."""

    def last_sections(self) -> list[int]:
        return [0] * len(self.specs())

    def read(self) -> list[np.ndarray]:
        return [self.weights]

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        if values[0] is not None:
            self.weights = values[0].copy()

    def commit(self) -> None:
        pass

    def has_outdated(self) -> bool:
        return False

    unsynchronized, read_new, assign_new = specs, read, assign


class ScaleJob:
    """One service process and one worker process for each machine.

    Args:
        addresses: "host:port" of each machine's service.
        folder: Receives the logs.
        gradient_bytes: The size of a step's all-reduce.
        slice_bytes: The size of its slices; by default as in a real job.
        timeout_seconds: How long each phase may take.

    Attributes:
        shards: The number of shards, as each worker last saw it.
        members: The number of members, likewise.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        folder: pathlib.Path,
        gradient_bytes: int,
        slice_bytes: int | None,
        timeout_seconds: float,
        detection_seconds: float = 3.0,
    ) -> None:
        self._folder, self._timeout_seconds = folder, timeout_seconds
        self._gradient_bytes, self._slice_bytes = gradient_bytes, slice_bytes
        self._config = SessionConfig(
            addresses=tuple(addresses[:1]),
            worker=0,
            num_workers=len(addresses),
            cutoff=serialize(cutoff.FullSync()),
            transport="tcp",
            detection_seconds=detection_seconds,
            credentials=Credentials(insecure=True),
            standbys=tuple(Standby(address, (i,)) for i, address in enumerate(addresses)),
        )
        self.services: list[subprocess.Popen] = []
        self.workers: list[multiprocessing.process.BaseProcess] = []
        self._allowed_steps = _FORK.RawValue("i", 0)
        self._steps, self.shards, self.members = (
            _FORK.RawArray("i", len(addresses)) for _ in range(3)
        )

    def start_machine(
        self, prefix: Sequence[str] = (), prepare: Callable[[], None] = lambda: None
    ) -> None:
        """Starts the next machine's processes. Its worker connects when a step is allowed.

        Args:
            prefix: Put before the service's command.
            prepare: Called first in the worker's process.
        """
        index = len(self.services)
        log = self._folder / f"service_{index}.log"
        command = service_process.command(self._config.standbys[index].address, insecure=True)
        with log.open("w") as file:
            environment = service_process.environment()
            service = subprocess.Popen(
                [*prefix, *command], env=environment, stdout=file, stderr=file
            )
        self.services.append(service)
        self._wait(lambda: "listening" in log.read_text(), f"service {index} to listen")
        self.workers.append(_FORK.Process(target=self._work, args=(index, prepare), daemon=True))
        self.workers[-1].start()

    def run_to(self, step: int, workers: Collection[int]) -> float:
        """Lets some workers complete a step; returns how many seconds that took."""
        began, self._allowed_steps.value = time.monotonic(), step

        def is_done() -> bool:
            for worker in workers:
                if not self.workers[worker].is_alive():
                    status = self.workers[worker].exitcode
                    raise RuntimeError(
                        f"Worker {worker} ended with status {status} before step {step}."
                    )
            return all(self._steps[worker] >= step for worker in workers)

        self._wait(is_done, f"step {step}")
        return time.monotonic() - began

    def kill_machine(self, index: int) -> None:
        self.services[index].kill()
        self.workers[index].kill()

    def close(self) -> None:
        for process in (*self.workers, *self.services):
            process.kill()
        for worker in self.workers:
            worker.join(self._timeout_seconds)
        for service in self.services:
            service.wait(self._timeout_seconds)

    def _wait(self, is_done: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + self._timeout_seconds
        while not is_done():
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"Waited {self._timeout_seconds:g} s for {what}; the workers have done "
                    f"{list(self._steps)} steps. Raise --timeout_seconds, or see --logs."
                )
            time.sleep(_POLL_SECONDS)

    def _work(self, worker: int, prepare: Callable[[], None]) -> None:
        def log(text: str) -> None:
            with (self._folder / "workers.log").open("a") as file:
                file.write(f"{time.time():.2f} worker {worker}: {text}\n")

        prepare()
        while not self._allowed_steps.value:
            time.sleep(_POLL_SECONDS)
        session, model = Session(self._config._replace(worker=worker), log), SmallModel()
        cut = cutter(FifoPropagation(), self._slice_bytes, session.spread, len(self._steps), True)
        controller = RunController(session, model, cut, lambda: None, log)
        gradient = np.ones(self._gradient_bytes // 4, "f4")
        while True:
            while controller.run >= self._allowed_steps.value:
                session.check()
                controller.answer_state_requests()
                time.sleep(_POLL_SECONDS)
            train_step(controller, model, gradient)
            self.shards[worker] = len(session.shards)
            self.members[worker] = len(session.job_state.members)
            self._steps[worker] = controller.run


def train_step(controller: RunController, model: SmallModel, gradient: np.ndarray) -> None:
    mode = controller.begin(model)
    if mode is Mode.COMPUTE:
        model.weights = model.weights + controller.all_reduces.exchange([gradient])[0][:4]
    elif mode is Mode.REPLAY:
        plan = controller.all_reduces.plans.of([TensorSpec("float32", gradient.shape)])
        model.weights = model.weights + controller.all_reduces.stored(plan)[0][:4]
    controller.finish(model, [np.array(0)] if mode is Mode.COMPUTE else None)
