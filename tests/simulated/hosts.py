"""The machines of a simulated job, with a worker and its service, or with a `ps` task."""

import functools
from collections.abc import Callable
from typing import Any, Protocol

import greenlet

from tf_syncdist.errors import ServiceError, WaitTimeoutError
from tf_syncdist.observability.lines import unfailing
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import slot_request
from tf_syncdist.transport.session.session import Session

from .layered import LayeredProgram
from .network import Network
from .program import Program, SharingProgram
from .server import Server
from .world import Process, World

# For so long a worker that is done stays for others, if its service has a part of the job.
_STAY_SECONDS = 600.0
# After so many runs, workers share out a validation.
_EPOCH_RUNS = 8
# So long a script that was started twice takes to build its model.
_BUILD_SECONDS = 1.5

HANG_PLACES = ("compute", "input", "callback", "state transfer")


class Director(Protocol):
    """What hosts need of their job."""

    world: World
    network: Network
    last_run: int | None
    settings: Any
    has_common_input: bool
    checkpoint_runs: int
    program_type: type[Program] | None

    def open_session(self, host: Host, say: Callable[[str], None]) -> Session:
        """Connects a worker to the job."""
        ...

    def compute(self) -> float:
        """Takes as long as computing a gradient does, and returns a number for it."""
        ...

    def hang_if_due(self, place: str) -> None:
        """Blocks the calling worker's script if a fault has ordered that."""
        ...

    def read_input(self, host: Host, program: Program) -> None:
        """Reads the batch of a worker's next step."""
        ...

    def ran(self, host: Host, program: Program) -> None:
        """Takes note that a worker has done a run."""
        ...

    def saved(self, host: Host, program: Program) -> None:
        """Records that a worker has written a checkpoint."""
        ...

    def validated(self, host: Host, members: tuple[int, ...]) -> None:
        """Takes note of who a worker thinks has had a part of a validation."""
        ...

    def ended(self, host: Host, program: Program) -> None:
        """Takes note that a worker's program is done."""
        ...


class Host:
    """A machine.

    Args:
        job: The job.
        index: The number of the machine.

    Attributes:
        number: That of its worker; `None` while it has none.
        worker: The worker's process.
        service: The service's process.
        server: What that does.
        session: The worker's session.
        is_lost: Whether the machine is lost for good.
        run: Which run the worker is in; -1 while it has not begun.
        has_come: Whether its worker was started.
        runs_done: How many runs it had done when it was done; `None` before.
        rival: A process that knows nothing of the job, and may take the worker's place.
        hangs: For how many seconds the worker's script is about to hang, by the place.
        will_restart: What the worker is told about its restarts.
    """

    def __init__(self, job: Director, index: int) -> None:
        self.index = index
        self.number: int | None = index
        self.address = f"host{index}:1"
        self.is_lost = False
        self.run = -1
        self.has_come = False
        self.runs_done: int | None = None
        self.job = job
        self._world = job.world
        self.clock_offset = job.world.random.uniform(0.0, 1e6)
        self.worker = self.service = Process("nobody", index)
        self.worker.end()
        self.server: Server | None = None
        self.session: Session | None = None
        self.rival: Process | None = None
        self.hangs: dict[str, float] = {}
        self.will_restart = True

    @property
    def is_suspended(self) -> bool:
        """Whether one of its processes has no turn."""
        return max(self.worker.suspended_until, self.service.suspended_until) > self._world.now

    @property
    def has_variables(self) -> bool:
        """Whether its worker's process has done a run, or was there when the job began."""
        known = self.job.network.sessions.values()
        began = [session.started for process, session in known if process is self.worker]
        return self.run > 0 or any(one and not one.in_progress for one in began)

    def start_in(self, seconds: float) -> None:
        """Starts the worker's process, as a launcher does, unless the machine is lost by then."""

        def start() -> None:
            if not self.is_lost:
                self.has_come = True
                self.worker = Process(f"worker {self.index}", self.index, self.clock_offset)
                self.worker.on_end.append(self._end_service)
                self._world.start(self._work, self.worker)

        self._world.at(seconds, start)

    def kill_worker(self) -> None:
        """Kills the worker, if it is there; it is started again."""
        if self.worker.is_alive:
            self.hangs.clear()
            self.run = -1
            self.worker.end()
            self.start_in(self._world.random.uniform(0.3, 3.0))

    def hang(self, place: str, seconds: float = 1e4) -> None:
        """Blocks the script, but not its heartbeats, when it next reaches one of `HANG_PLACES`."""
        self.hangs[place] = seconds

    def exit_as_hung(self, session: Session) -> None:
        """Ends an evicted worker, as `Membership` does."""
        worker = self._world.process

        def end() -> None:
            session.leave_as_hung()
            self._world.at(0.0, self.kill_worker if self.will_restart else self.lose)

        if not session.is_leaving:
            self._world.say(worker.name, "is evicted")
            self._world.start(end, worker)

    def start_again(self) -> None:
        """Starts the script a second time, while the first one runs."""
        intruder = Process(f"intruder {self.index}", self.index, self.clock_offset)

        def work() -> None:
            session = self.job.open_session(self, self._world.printer(intruder))
            self._world.sleep(_BUILD_SECONDS)
            session.check()
            # The first one was away, so this one has taken its place.
            intruder.end()
            self.kill_worker()

        intruder.may_fail, self.rival = True, intruder
        self._world.start(work, intruder)

    def kill_service(self) -> None:
        """Kills the service, if it is there; the worker starts it again."""
        if self.service.is_alive:
            self.service.end()
            self._world.start(self._serve, self.worker)

    def leave(self, reason: int = pb.PREEMPTED) -> None:
        """Lets the worker say goodbye, as it does after SIGTERM, and end."""
        worker, session = self.worker, self.session

        def end() -> None:
            if session is not None:
                session.goodbye(reason, max(0, self.run))
                # What it waits for ends.
                session.cancel(greenlet.GreenletExit())
                self._world.sleep(0.05)
            worker.end()

        self.is_lost = True
        self._world.start(end, worker)

    def lose(self) -> None:
        """Ends the machine without a word to the others."""
        self.is_lost = True
        self.worker.end()

    def _end_service(self) -> None:
        # It finds its parent gone.
        self._world.at(0.01, self.service.end)

    def _serve(self) -> None:
        self._world.sleep(self._world.random.uniform(0.2, 0.6))
        process = Process(f"service {self.index}", self.index, self.clock_offset)
        self.server = Server(self.job.network, process, functools.partial(self._done, process))
        self.service = process

    def _done(self, service: Process, is_unfinished: bool) -> None:
        """Ends a service that is done. It is started again after errors, or as a `ps` task."""
        again = self.server.shards.failure or (is_unfinished and type(self) is Task)
        self._world.at(0.0, self.kill_service if again and service is self.service else service.end)

    def _join(self) -> None:
        """Does what a worker does before it connects to the job."""
        self._serve()

    def _work(self) -> None:
        before = self.session
        try:
            self._train()
        except WaitTimeoutError as e:
            # The script has woken up too late, and its process is about to exit.
            if "was evicted" not in str(e):
                raise
        except ServiceError as e:
            # The other process has come first, or while this one was away.
            is_second = self.session is before and "is already connected" in str(e)
            if not (self.rival and (is_second or "replaced by a newer process" in str(e))):
                raise
            self.rival.end()
            self.kill_worker()

    def _train(self) -> None:
        self._join()
        job, me = self.job, self.worker
        say = self._world.printer(me)
        session = job.open_session(self, say)
        self.session = session
        session.leave_when_evicted(lambda seconds: self.exit_as_hung(session))
        session.will_restart = lambda: self.will_restart
        kind = SharingProgram if session.config.elastic else Program
        kind = LayeredProgram if job.settings.layered else kind
        program = (job.program_type or kind)(
            session,
            unfailing(say),
            self._world.monotonic,
            job.settings.period,
            job.has_common_input,
        )
        program.weights += 0 if job.settings.alike else self.index
        program.on_update = lambda view: job.ran(self, view)
        program.between_buckets = job.compute_backward if job.settings.staggered else None
        program.on_read = lambda: job.hang_if_due("state transfer")
        controller = program.controller
        started = session.wait_started()
        if started.in_progress:
            controller.start_at(started.epoch.step)
        while job.last_run is None or controller.run < job.last_run:
            job.hang_if_due("input")
            job.read_input(self, program)
            program.do_run(job.compute)
            self.run = controller.run
            if not job.settings.layered:
                job.ran(self, program)
            if 0 in (controller.run % job.checkpoint_runs, controller.run % _EPOCH_RUNS):
                controller.deferred.settle()
            is_due = controller.run % job.checkpoint_runs == 0 and not controller.step.is_ahead
            if is_due and session.chief == self.number and session.commits.wait_committed(True):
                job.saved(self, program)
            if controller.run % _EPOCH_RUNS == 0 and not controller.step.is_ahead:
                job.hang_if_due("callback")
                if members := program.validate(job.compute):
                    job.validated(self, members)
        controller.deferred.settle()
        program.finish()
        job.ended(self, program)
        session.goodbye(pb.FINISHED, controller.run)
        self.runs_done = controller.run
        session.wait_all_gone(_STAY_SECONDS, controller.answer_state_requests)
        session.close()
        me.end()


class Newcomer(Host):
    """A machine that no cluster names. Its worker asks the job for a place, and runs no service."""

    def __init__(self, job: Director, index: int) -> None:
        super().__init__(job, index)
        self.number = None

    def _join(self) -> None:
        self.number = None
        network = self.job.network
        found = slot_request.request_worker_slot([*network.hosts], network, _STAY_SECONDS)
        self.number = found.worker_slot


class Task(Host):
    """The machine of a `ps` task: a service without a worker. Others start it again."""

    def start_in(self, seconds: float) -> None:
        """Starts the service, as a launcher does, unless the machine is lost by then."""

        def start() -> None:
            if not self.is_lost:
                self.has_come = True
                self._world.start(self._serve, None)

        self._world.at(seconds, start)

    def kill_service(self) -> None:
        """Kills the service, if it is there; it is started again."""
        if self.service.is_alive:
            self.service.end()
            self.start_in(self._world.random.uniform(0.1, 3.0))

    def lose(self) -> None:
        """Ends the machine without a word to the others."""
        self.is_lost = True
        self.service.end()
