"""A simulated job, from the first process to the last: hosts, faults and checks, from a seed."""

import gc
import random
import traceback
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from tf_syncdist import cutoff
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.control.job_state import newest
from tf_syncdist.control.quorum import may_take_over
from tf_syncdist.cutoff.planning import CutoffPolicy, least_count
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed
from tf_syncdist.propagation.policies import MAX_CREDIT_BYTES
from tf_syncdist.transport.session.session import Session, SessionConfig

from .checks import Checks
from .faults import Faults
from .hosts import Host, Newcomer, Task
from .network import Network
from .product import inside
from .program import Program
from .world import World

# When the last fault is over, all workers have to be level within this time, and then to end.
_RECOVERY_SECONDS = 100.0
_LAST_RUNS = 3
# Few rounds between faults, so that many jobs can be tried.
_LONG_COMPUTE_SECONDS = 0.4
# When the last worker comes to a job that has begun without it.
_LATEST_SECONDS = 12.0
_LOOK_SECONDS = 0.25

_MOST_BATCHES = 8

# A job makes many small objects, and nearly all of them live as long as it does. So looking for
# those that do not, after every 700 as Python does, would take a sixth of the time.
_OBJECTS = 50_000


class Settings(NamedTuple):
    """What kind of job it is.

    Args:
        faults: The kinds of faults; see `faults.KINDS`.
        count: How many faults there are.
        pause: How many seconds lie between two of them, on average.
        workers: How many machines there are, with a worker and a service each.
        b: Number of backup workers.
        ps: How many `ps` tasks there are, with machines of their own.
        unknown_length: Whether workers read input that ends at a place that nobody knows before,
            again and again.
        first: With how many workers the job may begin, if not with all. Some others come later.
        newcomers: How many machines come to such a job that its cluster does not name.
        compute_seconds: How long it takes to compute a gradient, on average. Most of what a job
            costs is its rounds, so more jobs can be tried if these take longer.
        period: How many runs there are for each exchange, as where models are averaged rarely.
        harsh: Whether faults come before the start, too, and while only a few are left.
        alike: Whether all workers begin with the same values, so that none have to be sent.
        latest: Within how many seconds the last worker is started; the others are within one.
        can_move: Whether other services stand by, unlike where all tasks are on one machine.
        layered: Whether workers use the default propagation between hosts; see layered.py.
        scatters: Whether the initial variables go through all shards, as those of a large model do.
        timeout_seconds: The workers' timeout, after which they evict a hung one.
        policy: The cutoff policy, in place of `b` backup workers.
        staggered: Whether a layered worker computes between its two buckets.
        times_links: Whether workers agree on the speed of their links. That takes further
            messages, with which the seeds of earlier failures would no longer reproduce them.
    """

    faults: tuple[str, ...]
    count: int = 4
    pause: float = 3.0
    workers: int = 4
    b: int = 0
    ps: int = 0
    unknown_length: bool = False
    first: int = 0
    compute_seconds: float = 0.15
    period: int = 1
    newcomers: int = 0
    alike: bool = False
    harsh: bool = False
    latest: float = 1.0
    can_move: bool = True
    layered: bool = False
    scatters: bool = False
    timeout_seconds: float = 600.0
    policy: CutoffPolicy | None = None
    staggered: bool = False
    times_links: bool = False

    @property
    def min_contributors(self) -> int:
        if self.policy is None:
            return self.workers - self.b
        return least_count(self.policy.min_fraction, self.workers)

    def mixed(self, seed: int) -> Settings:
        """Returns settings with the same faults, and the rest as chance has it."""
        dice = random.Random(seed)
        workers = dice.choice((3, 3, 3, 3, 4, 5))
        common = self._replace(
            workers=workers, compute_seconds=_LONG_COMPUTE_SECONDS, alike=seed % 2 > 0
        )
        if dice.random() < 0.25:
            return common._replace(first=2, newcomers=dice.randrange(3))
        return common._replace(
            b=dice.randrange(2) if workers > 3 else 0,
            ps=dice.choice((0, 0, 0, 2)),
            unknown_length=dice.random() < 0.5,
            period=dice.choice((1, 1, 1, 20)),
        )

    def harsher(self, seed: int) -> Settings:
        """Returns the same with few workers, many backup workers, and faults at any time."""
        dice = random.Random(seed)
        mixed = self.mixed(seed)
        if mixed.first or mixed.ps or dice.random() < 0.5:
            return mixed._replace(harsh=True)
        workers = dice.choice((2, 2, 3, 4))
        return mixed._replace(harsh=True, workers=workers, b=dice.randrange(workers))


class Result(NamedTuple):
    """How a job has ended.

    Args:
        wrong: What was wrong; empty if nothing was.
        seconds: How long it took, in its own time.
        faults: The kinds of faults that it had.
        log: What has happened, with the time and who says so.
        waited: For how many seconds at most a worker did no run while nothing was at fault.
    """

    wrong: str
    seconds: float
    faults: list[str]
    log: list[tuple[float, str, str]]
    waited: float = 0.0


class Job:
    """A job in a world of its own.

    Args:
        seed: From which everything follows.
        settings: What kind of job it is.

    Attributes:
        hosts: The workers' machines.
        tasks: Those of `ps` tasks.
        last_run: The run after which all workers end, once that is known.
        faults: What fails in it.
        checkpoint_runs: After how many steps the chief writes a checkpoint.
        has_common_input: Whether all workers read the same input.
    """

    host_type = Host
    program_type: type[Program] | None = None

    def __init__(self, seed: int, settings: Settings) -> None:
        self.settings = settings
        self._seed = seed
        self.has_common_input = settings.unknown_length and random.Random(seed).random() < 0.5
        self.world = World(seed)
        self.network = Network(self.world)
        self.last_run: int | None = None
        self.checkpoint_runs = 5
        named = [self.host_type(self, index) for index in range(settings.workers)]
        numbers = range(settings.workers, settings.workers + settings.ps)
        self.tasks = [Task(self, number) for number in numbers]
        self.network.hosts = {host.address: host for host in (*self.tasks, *named)}
        self._named = named
        numbers = range(settings.workers, settings.workers + settings.newcomers)
        self.hosts = [*named, *(Newcomer(self, number) for number in numbers)]
        self._checks = Checks(
            settings.workers - settings.b, settings.workers, settings.min_contributors
        )
        self.faults = Faults(self, settings)
        self._waited = 0.0

    def run(self) -> Result:
        """Runs the job to its end."""
        before = gc.get_threshold()
        gc.set_threshold(_OBJECTS)
        try:
            return self._run()
        finally:
            gc.set_threshold(*before)

    def _run(self) -> Result:
        world, settings = self.world, self.settings
        with inside(world, self.network, self.settings.scatters):
            for host in (*self.tasks, *self.hosts):
                is_late = 0 < settings.first <= host.index
                latest = settings.latest if host is self.hosts[-1] else 1.0
                host.start_in(world.random.uniform(0.0, _LATEST_SECONDS if is_late else latest))
            world.start(self._direct, None)
            world.run(1e5)
            wrong = "".join(f"{who}: {type(e).__name__}: {e}" for who, e in world.errors[:1])
            for who, error in world.errors:
                world.say(who, "".join(traceback.format_exception(error)))
            seconds = world.now
            log = list(world.log)
            world.close()
        return Result(wrong, seconds, self.faults.done, log, self._waited)

    def _direct(self) -> None:
        """Lets faults happen, then all workers end, and looks whether they do."""
        self.faults.happen()
        self._await(self.is_level, "all workers to be level again")
        self.last_run = max(host.run for host in self.hosts) + _LAST_RUNS
        left = [host for host in self.hosts if not host.is_lost]
        self._await(lambda: not any(host.worker.is_alive for host in left), "all workers to end")
        self._checks.at_the_end({host.index: host.runs_done for host in left}, self.last_run)
        self.world.stop()

    def _await(self, there: Callable[[], bool], what: str) -> None:
        deadline = self.world.now + _RECOVERY_SECONDS
        seen: dict[Host, tuple[int, float]] = {}
        while not there():
            now, left = self.world.now, [host for host in self.hosts if not host.is_lost]
            if any(host.is_suspended or not host.has_come for host in (*left, *self.tasks)):
                seen.clear()
            for host in left:
                if host not in seen or seen[host][0] != host.run or not host.worker.is_alive:
                    seen[host] = host.run, now
                self._waited = max(self._waited, now - seen[host][1])
            runs = {host.index: host.run for host in self.hosts}
            assert self.world.now < deadline, f"expected {what}; they are in runs {runs}"
            self.world.sleep(_LOOK_SECONDS)

    def is_level(self) -> bool:
        """Returns whether all workers that are left are members, and about equally far."""
        left = [host for host in self.hosts if not host.is_lost]
        runs = [host.run for host in left]
        if any(host.is_suspended or host.hangs or host.session is None for host in left):
            return False
        # Runs without an exchange can be done without the others.
        members = newest(host.session.job_state.message for host in left).members
        is_together = {host.number for host in left} <= {*members}
        return is_together and min(runs) > 0 and min(runs) >= max(runs) - 2

    # For hosts; see `Director`.

    def open_session(self, host: Host, say: Callable[[str], None]) -> Session:
        """Connects a worker to the job."""
        network, checks, settings = self.network, self._checks, self.settings

        class Known(Session):
            def _connect(self) -> None:
                network.sessions[self.incarnation] = network.world.process, self
                network.world.process.on_end.append(self._on_process_end)
                super()._connect()

            def _agree_on_speed(self, hosts: Sequence[int]) -> LinkSpeed:
                return super()._agree_on_speed(hosts) if settings.times_links else UNMEASURED

            def _on_process_end(self) -> None:
                is_killed = host.session is self and host.runs_done is None
                if is_killed and self.job_state.members == {host.number}:
                    # An eviction that is only proposed does not let the worker train alone.
                    if may_take_over([host.number], self.job_state.message):
                        checks.after_loss_of_sole_member(host.index)

            def _receive(self, shard: Any, header: Any, payload: Any) -> None:
                if shard.is_first and header.HasField("step_over"):
                    checks.hear(host.index, header.step_over.step)
                super()._receive(shard, header, payload)

        return Known(self.config(host), say)

    def config(self, host: Host) -> SessionConfig:
        """Returns what a worker is told of the job."""
        standbys = (
            *(Standby(task.address, (), is_ps=True) for task in self.tasks),
            *(Standby(host.address, (host.index,)) for host in self._named),
        )
        defers = self.settings.layered
        return SessionConfig(
            addresses=tuple(host.address for host in self.tasks or self._named[:1]),
            worker=host.number,
            num_workers=self.settings.workers + self.settings.newcomers,
            transport="tcp",
            standbys=standbys if self.settings.can_move else (),
            address=host.address,
            steps_ahead=self.settings.period - 1 + defers,
            credit_bytes=MAX_CREDIT_BYTES if defers else 0,
            cluster=(tuple(host.address for host in self._named), ()),
            elastic=bool(self.settings.first),
            min_workers=self.settings.first or 1,
            cutoff=serialize(self.settings.policy or cutoff.BackupWorkers(self.settings.b)),
            credentials=self.network,
            timeout_seconds=self.settings.timeout_seconds,
        )

    def compute(self) -> float:
        """Takes as long as computing a gradient does, and returns a number for it."""
        self.hang_if_due("compute")
        dice = self.world.random
        self.world.sleep(dice.expovariate(1.0 / self.settings.compute_seconds))
        return dice.random()

    def compute_backward(self) -> None:
        """Takes as long as the rest of a backward pass, after its first bucket."""
        self.hang_if_due("backward")
        self.world.sleep(self.world.random.expovariate(2.0 / self.settings.compute_seconds))

    def hang_if_due(self, place: str) -> None:
        """Blocks the calling worker's script if a fault has ordered that; see `Host.hang`."""
        for host in self.hosts:
            if host.worker is self.world.process and place in host.hangs:
                self.world.say("FAULT", f"worker {host.number} hangs in {place}")
                self.world.sleep(host.hangs[place])
                del host.hangs[place]

    def read_input(self, host: Host, program: Program) -> None:
        """Reads the batch of a worker's next step."""
        if self.settings.unknown_length:
            program.read_batch(self.input_length, self.later)

    def input_length(self, input_pass: int) -> int:
        """Returns how many batches a worker has in a pass over its input."""
        own = (
            random.Random(f"{self._seed} {input_pass}")
            if self.has_common_input
            else self.world.random
        )
        return own.randint(1, _MOST_BATCHES)

    def later(self, act: Callable[..., object], *args: Any) -> None:
        """Calls a function on another thread of a worker, while that computes or a bit later."""

        def run() -> None:
            self.world.sleep(self.world.random.uniform(0.0, 2.0 * self.settings.compute_seconds))
            act(*args)

        self.world.start(run, self.world.process)

    def ran(self, host: Host, program: Program) -> None:
        """Takes note that a worker has done a run."""
        self._checks.after_run(host.index, program)

    def saved(self, host: Host, program: Program) -> None:
        """Records that a worker has written a checkpoint."""
        self._checks.after_checkpoint(host.index, program)

    def validated(self, host: Host, members: tuple[int, ...]) -> None:
        """Takes note of who a worker thinks has had a part of a validation."""
        self._checks.after_validation(host.index, host.run, members)

    def ended(self, host: Host, program: Program) -> None:
        """Takes note that a worker's program is done."""
        self._checks.after_end(host.index, program)
