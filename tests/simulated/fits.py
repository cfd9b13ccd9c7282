"""Simulated workers that drive the real life cycle through several `fit` calls of one epoch."""

import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.step.runtime.weight_vote import Ballot
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.worker.fit_lifecycle import StartKind
from tf_syncdist.worker.interrupted_steps import OwnVariables
from tf_syncdist.worker.sync_lifecycle import SyncLifecycle

from .hosts import Host
from .job import Job, Settings
from .program import METRICS, Program

FITS, STEPS = 3, 12
_DEADLINE_SECONDS = 120.0
_START = Collective("start of fit", pb.WAIT_FOR_CUTOFF_AND_WORKER_0)


class CallbackError(Exception):
    """What a callback of the program raises."""


class FitProgram(Program):
    """Stands for Keras: it is the driver, the `ResultOwner` and the `LifecycleObserver`."""

    has_missed_epochs = False
    steps_per_fit = STEPS
    label = 0

    def __init__(self, session, say, *args: Any) -> None:
        super().__init__(session, say, *args)
        self.lifecycle = SyncLifecycle(session, self.controller, self, True, say)
        self.steps = 0
        self.interrupted: dict[int, int] = {}

    @property
    def decisions(self):
        return self.lifecycle.current.decisions

    def before_step(self) -> None:
        self.lifecycle.before_step()

    def fit(self, compute: Callable[[], float], on_batch_end: Callable[[int], None]) -> int:
        """Returns the number of steps that the job has taken in this `fit`."""
        self.steps = 0
        with self.lifecycle.fitting(self, lambda: self.label) as fit:
            self.reach("begun")
            if fit.start.kind is StartKind.FRESH:
                self._compare_variables(_START, fit.number)
            if fit.result is None and fit.start.kind is not StartKind.COMPLETED:
                self._train_epoch(fit, compute, on_batch_end)
            self.lifecycle.end_training(fit)
            self.reach("trained")
        return self.steps

    def _train_epoch(self, fit, compute, on_batch_end) -> None:
        self.lifecycle.begin_epoch(fit, 0)
        self.reach("epoch begun")
        while self.steps < self.steps_per_fit and not fit.decisions.stopped:
            self.do_run(compute)
            self.steps += 1
            on_batch_end(self.steps)
            fit.decisions.after_step()
        self._compare_variables(METRICS, self.controller.run)
        fit.decisions.after_epoch()

    def reach(self, transition: str) -> None:
        """Is called at each transition of the life cycle."""

    def capture(self):
        return {"weights": self.weights, "steps": self.steps}

    def restore(self, result) -> None:
        self.weights, self.steps = result["weights"].copy(), result["steps"]

    def _ignore(self, *_) -> None:
        """The simulated program has no metrics, and no chief-only code."""

    on_fit_begin = on_fit_end = on_steps_skipped = on_fit_failed = on_workers_met = _ignore

    def variables_after_failure(self) -> OwnVariables:
        """Each worker was interrupted with another value of one variable: its index."""
        own = self._session.config.worker
        self.interrupted = {0: own}
        return OwnVariables(Ballot({0: own}), [0], lambda _: {0: own}, self.interrupted.update)

    def _compare_variables(self, kind: Collective, serial: int) -> None:
        own = zlib.crc32(self.weights.tobytes())
        collective = kind.at(self.controller.run, serial)
        compares = self._is_common and not self.controller.step.is_ahead
        weight = float(not self.controller.step.is_ahead)
        found = self._session.collectives.reduce(collective, [(Combination.ONE, own)], weight)
        if compares and found.values != [own]:
            self.controller.state.resync(found.source, ["weights"])


class DeferringProgram(FitProgram):
    """Applies each update at the start of the next step, as with `PriorityPropagation`."""

    variables = frozenset()

    @property
    def deferral(self) -> DeferringProgram:
        return self

    def apply_pending(self, results: Sequence[np.ndarray], settings: object = None) -> None:
        self.weights = self.weights + results[0]

    def release_weights(self) -> None:
        pass

    def do_run(self, compute: Callable[[], float]) -> None:
        controller = self.controller
        mode = controller.begin(self)
        plan = controller.all_reduces.plans.of([TensorSpec("float32", self.weights.shape)])
        if mode is Mode.CONTINUE:
            self.apply_pending(controller.deferred.part(0))
            controller.deferred.finish()
        if mode is Mode.REPLAY:
            self.apply_pending(controller.all_reduces.stored(plan))
        elif mode is not Mode.SKIP:
            gradient = np.full_like(self.weights, compute())
            controller.all_reduces.offer_last(plan, 0, [np.zeros(()), np.zeros(()), gradient])
        controller.finish(self, [np.array(controller.run)])

    def _compare_variables(self, kind: Collective, serial: int) -> None:
        self.controller.deferred.settle()
        super()._compare_variables(kind, serial)


class FitHost(Host):
    """A machine whose worker runs a `FitProgram`.

    Attributes:
        outcomes: For each `fit` of the newest process, what it returned or raised.
    """

    job: FitJob

    def _train(self) -> None:
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = job.program_type(session, say, self._world.monotonic)
        self.outcomes: list[object] = []

        def on_batch_end(step: int) -> None:
            self.run = program.controller.run
            job.on_batch_end(self, program.lifecycle.number, step)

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
