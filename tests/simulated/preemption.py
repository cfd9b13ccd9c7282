"""Simulated jobs that save checkpoints and receive SIGTERM.

The `SaveMachine`, the decisions and the collectives are the package's own. Only the machine's
effects are simulated: the contents of a snapshot, the disk, and the signal handler.
"""

import random
from collections.abc import Callable, Mapping
from typing import NamedTuple

from tf_syncdist.checkpoints.backup_roster import SavePlan
from tf_syncdist.checkpoints.backup_schedule import SIGNAL_SKEW_SECONDS, BackupOptions
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_team import SAVING
from tf_syncdist.checkpoints.save_effects import (
    SaveEffects,
    SavePoint,
    SnapshotRequest,
    Taken,
)
from tf_syncdist.checkpoints.save_machine import SaveMachine, SavePolicy
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .fits import FitProgram
from .hosts import Host
from .job import Job, Settings

EPOCHS, STEPS = 3, 4
_DEADLINE_SECONDS = 900.0
POINTS = ("step", "roster", "write", "validation")


class Scenario(NamedTuple):
    """A job and its signals.

    Attributes:
        trigger: The first signal is sent when its worker reaches this one of `POINTS` after at
            least this many steps.
        delays: By worker, how many seconds later it is signaled. The first one has the trigger.
    """

    trigger: tuple[str, int]
    delays: Mapping[int, float]
    workers: int = 2
    ps: int = 0
    save_freq: str | int = "epoch"
    step_seconds: float = 0.3
    write_seconds: float = 1.0
    validation_seconds: float = 1.0


class Saved(NamedTuple):
    """A checkpoint; `is_exact` if it has the state of all workers, and all took all its steps."""

    steps: int
    is_exact: bool


def drawn_scenario(seed: int) -> Scenario:
    """Returns a job in which all workers are signaled, or in a quarter of the cases only one."""
    dice = random.Random(seed)
    workers = dice.choice((2, 2, 3, 4))
    first, *others = dice.sample(range(workers), workers if seed % 4 else 1)
    offset = dice.choice((0.0, dice.uniform(0.0, 0.01), dice.uniform(0.0, 2.0)))
    skew = dice.choice((0.0, 0.01, 1.0, 0.95 * SIGNAL_SKEW_SECONDS))
    return Scenario(
        (dice.choice(POINTS), dice.randrange(2 * STEPS)),
        {first: offset} | {worker: offset + dice.uniform(0.0, skew) for worker in others},
        workers,
        ps=dice.choice((0, 0, 2)),
        save_freq=dice.choice(("epoch", 1, 3)),
        step_seconds=dice.choice((0.3, 0.3, 0.3, 12.0)),
        write_seconds=dice.choice((0.0, 0.5, 0.5, 12.0)),
        validation_seconds=dice.choice((0.0, 1.0, 12.0)),
    )


class _Snapshots:
    """Stands for `SyncParticipant` and `SnapshotTaker`.

    A worker's own state is whether all its steps had the gradients of all workers.
    """

    def __init__(self, host: PreemptedHost) -> None:
        self._host = host
        self._collectives, self._controller = host.session.collectives, host.program.controller

    @property
    def is_chief(self) -> bool:
        return self._host.session.chief == self._host.index

    @property
    def is_catching_up(self) -> bool:
        return self._controller.step.is_ahead

    def has_common_weights(self, epoch: int) -> bool:
        return True

    def meet(self, point: SavePoint, epoch: int) -> None:
        self._collectives.barrier(self._collective(point, 0))

    def take(self, team: None, request: SnapshotRequest) -> Taken:
        host, gather = self._host, self._collectives.all_gather
        roster = gather(self._collective(request.point, 1), request.is_signaled).values
        host.reach("roster")
        local = gather(self._collective(request.point, 2), host.program.has_all_gradients).values
        plan = SavePlan(None, [min(roster)], min(roster) == host.index, set(), any(roster.values()))
        checkpoint = Checkpoint(request.epoch, request.step, local=local)
        return Taken(checkpoint if plan.is_writer else None, plan, local)

    def _collective(self, point: SavePoint, number: int):
        step = self._controller.run
        return SAVING.at(step, step, list(SavePoint).index(point), number)


class _Disk:
    """Stands for `CheckpointStore`."""

    def __init__(self, host: PreemptedHost) -> None:
        self._host = host

    def write(self, checkpoint: Checkpoint, plan: SavePlan, result: dict | None) -> None:
        job = self._host.job
        self._host.reach("write")
        job.world.sleep(job.scenario.write_seconds)
        is_exact = len(checkpoint.local) == len(job.hosts) and all(checkpoint.local.values())
        job.saved_checkpoints.append(Saved(checkpoint.epoch * STEPS + checkpoint.step, is_exact))

    def _ignore(self, announces: bool = False) -> None:
        """No write is ever pending, because `write` blocks."""

    wait_before_exit = flush = detach = close = _ignore


class _Sigterm:
    """Stands for `GracePeriod`."""

    is_deferred = True

    def __init__(self, host: PreemptedHost) -> None:
        self.signaled_at: float | None = None
        self._host = host
        self._save: Callable[[], None] | None = None

    def deliver(self) -> None:
        self.signaled_at = self._host.job.world.monotonic()
        self.hold(self._save)

    def hold(self, save: Callable[[], None] | None) -> None:
        self._host.wait_if_leaving()
        self._save = save
        if save is not None and self.signaled_at is not None:
            self._host.is_leaving = True
            save()
            self.close()

    def close(self) -> None:
        if self.signaled_at is not None:
            self._host.leave()
            self._host.wait_if_leaving()


class _SavingProgram(FitProgram):
    """Trains for several epochs, and sends the events of `fit` to a `SaveMachine`."""

    host: PreemptedHost
    has_all_gradients = True

    def _train_epoch(self, fit, compute, on_batch_end) -> None:
        scenario, world = self.host.job.scenario, self.host.job.world
        machine = self._create_machine(fit)
        machine.begin(range(self._workers))
        for epoch in range(EPOCHS):
            self.lifecycle.begin_epoch(fit, epoch)
            machine.begin_epoch(epoch, 0)
            for step in range(STEPS):
                self._step(compute)
                machine.after_step(step + 1)
                fit.decisions.after_step()
            machine.after_last_step()
            self.host.reach("validation")
            world.sleep(scenario.validation_seconds * world.random.random())
            machine.after_epoch(epoch + 1 == EPOCHS, EPOCHS)
            fit.decisions.after_epoch()
        machine.save_result(self.capture)
        machine.close()

    def _create_machine(self, fit) -> SaveMachine:
        host, job = self.host, self.host.job
        options = BackupOptions("backups", job.scenario.save_freq, 1, False, None, 25.0)
        policy = SavePolicy(options, is_data_parallel=True, needs_all=True, saves_result=True)
        snapshots = _Snapshots(host)
        effects = SaveEffects(
            snapshots, snapshots, _Disk(host), host.sigterm, fit.decisions, job.world.monotonic
        )
        return SaveMachine(policy, effects)

    def _step(self, compute) -> None:
        self.host.reach("step")
        self.do_run(compute)
        self.steps += 1
        self.has_all_gradients &= {*map(len, self.contributors(self._workers))} == {self._workers}


class PreemptedHost(Host):
    """A machine whose worker defers SIGTERM."""

    job: PreemptedJob
    is_leaving = False

    def reach(self, point: str) -> None:
        job, (wanted, steps) = self.job, self.job.scenario.trigger
        is_first = self.index == next(iter(job.scenario.delays))
        # Only one worker writes, so its write triggers the signal of any worker.
        is_there = point == wanted and self.program.steps >= steps
        if is_there and (is_first or point == "write") and job.steps_at_signal is None:
            job.steps_at_signal = self.program.steps
            for worker, delay in job.scenario.delays.items():
                job.hosts[worker].signal_in(delay)

    def signal_in(self, seconds: float) -> None:
        def deliver() -> None:
            self._world.sleep(seconds)
            self.sigterm.deliver()

        self._world.start(deliver, self.worker)

    def wait_if_leaving(self) -> None:
        if self.is_leaving or self.is_lost:
            self._world.sleep(_DEADLINE_SECONDS)

    def _train(self) -> None:
        self.sigterm = _Sigterm(self)
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = _SavingProgram(session, say, self._world.monotonic)
        program.host = self
        program.fit(job.compute, lambda step: None)
        session.goodbye(pb.FINISHED, program.controller.run)
        self.runs_done = program.controller.run
        session.wait_all_gone(_DEADLINE_SECONDS, program.controller.answer_state_requests)
        session.close()
        self.worker.end()


class PreemptedJob(Job):
    """Runs a `Scenario`, and checks the checkpoint from which a restarted job would resume."""

    host_type = PreemptedHost

    def __init__(self, seed: int, scenario: Scenario) -> None:
        super().__init__(seed, Settings((), workers=scenario.workers, ps=scenario.ps, alike=True))
        self.scenario = scenario
        self.saved_checkpoints = [Saved(0, True)]
        self.steps_at_signal: int | None = None

    def compute(self) -> float:
        self.world.sleep(self.scenario.step_seconds * self.world.random.uniform(0.9, 1.1))
        return self.world.random.random()

    def _direct(self) -> None:
        while not all(host.is_lost or host.runs_done is not None for host in self.hosts):
            assert self.world.now < _DEADLINE_SECONDS, "the workers are stuck"
            self.world.sleep(0.25)
        newest, signaled = self.saved_checkpoints[-1], self.scenario.delays
        assert self.steps_at_signal is not None, "no signal was sent"
        assert newest.steps >= self.steps_at_signal, f"{newest} lacks steps before the signal"
        if len(signaled) == len(self.hosts):
            assert newest.is_exact, f"the job would resume from {newest}"
        for host in self.hosts:
            assert host.index in signaled or host.runs_done == EPOCHS * STEPS
        self.world.stop()
