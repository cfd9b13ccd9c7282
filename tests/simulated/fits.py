"""Simulated workers that call `fit` several times, with the real `Stopping` and `FitFailures`.

`FitProgram.fit` makes the calls that `FitHooks` makes around Keras' `fit`, for one epoch.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.job.failures import FitFailures
from tf_syncdist.training.job.stopping import Stopping
from tf_syncdist.training.runtime.controller import Mode
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.agreements import FIT_END

from .hosts import Host
from .job import Job, Settings
from .program import METRICS, Program

FITS, STEPS = 3, 12
_DEADLINE_SECONDS = 120.0
_START = Collective("start of fit", pb.WAIT_FOR_CUTOFF_AND_WORKER_0)


class CallbackError(Exception):
    """What a callback of the program raises."""


class FitProgram(Program):
    """A program that stops, fails and recovers as a Keras program does."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.stopping = Stopping(self._session, self.controller)
        self.failures = FitFailures(self._session, self.controller, self.stopping.forget_steps)

    def before_step(self) -> None:
        self.failures.recover()
        self.stopping.before_step()

    def fit(self, compute: Callable[[], float], on_batch_end: Callable[[int], None]) -> int | None:
        """Returns the number of steps, or `None` if the job had completed this `fit` already."""
        session, controller, stopping = self._session, self.controller, self.stopping
        self.failures.recover()
        stopping.begin_fit()
        with self.failures.shared(stopping.fit):
            started = session.wait_started()
            if started.in_progress and stopping.fit < started.epoch.fit:
                return None
            if started.in_progress and stopping.fit == started.epoch.fit:
                controller.start_at(started.epoch.step)
            else:
                self._compare_variables(_START, stopping.fit)
            first = controller.run
            session.begin_epoch(stopping.fit, 0, first)
            while controller.run < first + STEPS and not stopping.stopped:
                self.do_run(compute)
                on_batch_end(controller.run - first)
                stopping.after_batch()
            self._compare_variables(METRICS, controller.run)
            stopping.after_epoch()
            session.collectives.barrier(FIT_END.at(session.exchanges.finished, stopping.fit))
            return controller.run - first

    def _compare_variables(self, kind: Collective, serial: int) -> None:
        own = zlib.crc32(self.weights.tobytes())
        collective = kind.at(self.controller.run, serial)
        found = self._session.collectives.reduce(collective, [(Combination.ONE, own)])
        if self._is_common and found.values != [own]:
            self.controller.mend(found.source, ["weights"])


class DeferringProgram(FitProgram):
    """Applies each update at the start of the next step, as with `PriorityPropagation`."""

    @property
    def deferral(self) -> "DeferringProgram":
        return self

    def apply_pending(self, results: Sequence[np.ndarray], settings: object = None) -> None:
        self.weights = self.weights + results[0]

    def do_run(self, compute: Callable[[], float]) -> None:
        controller = self.controller
        mode = controller.begin(self)
        plan = controller.plan([TensorSpec("float32", self.weights.shape)])
        if mode is Mode.CONTINUE:
            self.apply_pending(controller.pending_part(0))
            controller.finish_pending()
        if mode is Mode.REPLAY:
            self.apply_pending(controller.stored(plan))
        elif mode is not Mode.SKIP:
            gradient = np.full_like(self.weights, compute())
            controller.offer_last(plan, 0, [np.zeros(()), np.zeros(()), gradient])
        controller.finish(self, [np.array(controller.run)])

    def _compare_variables(self, kind: Collective, serial: int) -> None:
        self.controller.settle()
        super()._compare_variables(kind, serial)


class FitHost(Host):
    """A machine whose worker runs a `FitProgram`.

    Attributes:
        outcomes: For each `fit` of the newest process, what it returned or raised.
    """

    job: "FitJob"

    def _train(self) -> None:
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = job.program_type(session, say, self._world.monotonic)
        self.outcomes: list[object] = []

        def on_batch_end(step: int) -> None:
            self.run = program.controller.run
            job.on_batch_end(self, program.stopping.fit, step)

        for _ in range(FITS):
            try:
                self.outcomes.append(program.fit(lambda: job.compute_on(self), on_batch_end))
            except CallbackError:
                self.outcomes.append("raised")
        session.goodbye(pb.FINISHED, program.controller.run)
        self.runs_done = program.controller.run
        session.wait_all_gone(_DEADLINE_SECONDS, program.controller.answer_state_requests)
        session.close()
        self.worker.end()


class FitJob(Job):
    """A job whose only faults are those that `on_batch_end(host, fit, step)` causes."""

    host_type = FitHost
    program_type = FitProgram

    def __init__(
        self, seed: int, settings: Settings, on_batch_end: Callable[[FitHost, int, int], None]
    ) -> None:
        super().__init__(seed, settings)
        self.on_batch_end = on_batch_end

    def compute_on(self, host: FitHost) -> float:
        """Takes as long as computing a gradient does on a machine."""
        return self.compute()

    def _direct(self) -> None:
        while any(host.runs_done is None for host in self.hosts):
            steps = [host.run for host in self.hosts]
            assert self.world.now < _DEADLINE_SECONDS, f"workers are stuck in steps {steps}"
            self.world.sleep(0.25)
        assert len({host.runs_done for host in self.hosts}) == 1, "workers end at different steps"
        weights = {host.program.weights.tobytes() for host in self.hosts}
        assert len(weights) == 1, "workers end with different variables"
        self.world.stop()


class AccumulatingJob(FitJob):
    """Has an all-reduce in every sixth step, and steps that are faster than the network."""

    def program_type(self, *args):
        return FitProgram(*args, 6)

    def compute_on(self, host):
        self.world.sleep(1e-4)
        return 1.0
