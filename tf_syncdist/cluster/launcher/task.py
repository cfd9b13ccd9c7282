"""One task of a job: its process, on this host or another, and its restarts."""

import dataclasses
import math
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Protocol

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.cluster.child_process import ChildProcess, Watchdog, let_others_finish
from tf_syncdist.cluster.departures import (
    REFILL_VARIABLE,
    RESTARTS_LEFT_VARIABLE,
    RESTARTS_VARIABLE,
    Departure,
    DepartureFile,
    is_error_status,
)
from tf_syncdist.cluster.launcher.bugs import ProgramError
from tf_syncdist.cluster.launcher.environment import with_threads
from tf_syncdist.cluster.launcher.output import TERMINAL_VARIABLE
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.launcher.restart_budget import Failure, RestartBudget, RestartLimit
from tf_syncdist.cluster.launcher.tracebacks import origin_of
from tf_syncdist.cluster.ports import HOST
from tf_syncdist.cluster.service_process import UNFINISHED_STATUS
from tf_syncdist.cluster.terminal import STDIN

# The pause between two logins to a host that stays down, such as a reclaimed spot instance.
_LONG_LOGIN_PAUSE_SECONDS = 15.0


class Process(Protocol):
    """A task's process. The methods behave like those of `ChildProcess`."""

    departure: Departure | None

    def poll(self) -> int | None: ...

    def send_signal(self, signum: int) -> None: ...

    def close(self) -> None: ...


class LocalProcess(ChildProcess):
    """A task's process on this host.

    Attributes:
        departure: What the worker recorded when it left the job; set once the process has ended.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        env: Mapping[str, str],
        stdout: int,
        stderr: int,
        guard: Watchdog,
        stdin: int = subprocess.DEVNULL,
    ) -> None:
        self.departure: Departure | None = None
        self._departure_file: DepartureFile | None = DepartureFile()
        env = {**env, **self._departure_file.variables}
        super().__init__(command, env, stdout, stderr, guard, stdin)
        if name.startswith("worker"):
            let_others_finish(self.pid)

    def poll(self) -> int | None:
        status = super().poll()
        if status is not None and self._departure_file is not None:
            self.departure = self._departure_file.collect()
            self._departure_file = None
        return status


class Place(Protocol):
    """A host that runs tasks through an agent."""

    name: str
    is_local: bool

    @property
    def is_logged_in(self) -> bool:
        """Whether the latest login has succeeded."""

    @property
    def is_down(self) -> bool:
        """Whether the launcher is not logged in, or has missed several heartbeats."""

    def give_up(self) -> None:
        """Ends the connection or the login, so that the host's tasks count as lost."""

    def start(
        self, task: Task, environment: Mapping[str, str], workers: int, stdout: int, stderr: int
    ) -> Process: ...

    def announce_failure(self, task: Task) -> None:
        """Notifies the tasks of all hosts that `task` has failed permanently."""

    def program(self, module: str) -> list[str]:
        """Returns the command that runs a module of this package on the host."""


@dataclasses.dataclass(eq=False)
class Task:
    """A process of a job, together with its descendants.

    A terminal's Ctrl-C reaches it only through the launcher.

    Attributes:
        returncode: Exit code, or minus the signal that killed it; `None` while it runs.
        signalled: Whether the launcher has sent it a signal, in which case its end is no failure.
        restart_at: Time of the planned restart, if any.
        lost: How the launcher lost contact with the task, if its exit code is unknown.
        is_abandoned: Whether its restart came too late, so that the previous failure counts.
        has_program_error: Whether an error of the program has ended it, or has ended an earlier
            process that no later one could replace.
        was_restarted_after_error: Whether such an error has ended any earlier process.
        is_unreachable: Whether its latest start has failed at the login to its host.
        host_failed_at: When its host failed, if that has ended its latest start; see `Failure`.
        launched_at: When its host's agent created the process of its latest start, if it did.
        awaits_host: Whether its logins have failed for longer than a reboot takes.
        chiefs: The `Departure.chiefs` of all its processes.
    """

    task_type: str
    index: int
    command: Sequence[str]
    env: Mapping[str, str]
    port: int
    returncode: int | None = None
    signalled: bool = False
    restarts: int = 0
    restart_at: float | None = None
    host: str = HOST
    place: Place | None = None
    lost: str = ""
    _process: Process | None = None
    # The exit code, `lost` and departure of the process before the latest restart.
    _previous_end: tuple[int | None, str, Departure | None] = (None, "", None)
    is_abandoned: bool = False
    is_unreachable: bool = False
    host_failed_at: float | None = None
    launched_at: float | None = None
    awaits_host: bool = False
    has_program_error: bool = False
    was_restarted_after_error: bool = False
    chiefs: set[int] = dataclasses.field(default_factory=set)
    _started_at: float = 0.0
    _budget: RestartBudget = dataclasses.field(default_factory=RestartBudget)

    def __post_init__(self) -> None:
        self.name = f"{self.task_type} {self.index}"
        self.address = f"{self.host}:{self.port}"

    @property
    def has_started(self) -> bool:
        return self._process is not None

    @property
    def running(self) -> bool:
        return self._process is not None and self.returncode is None

    @property
    def is_up(self) -> bool:
        """Whether the task is running, and not merely waiting for the login to its host."""
        return self.running and (self.place is None or self.place.is_logged_in)

    @property
    def goes_on(self) -> bool:
        """Whether the task is running or waiting for a restart."""
        return self.running or self.restart_at is not None

    @property
    def failed(self) -> bool:
        """Whether the task has ended with an error that the launcher did not cause."""
        if self.task_type == "ps" and self.returncode == UNFINISHED_STATUS:
            # This status reports a failure of the workers.
            return False
        return bool(self.returncode) and not self.signalled

    @property
    def departure(self) -> Departure | None:
        """The worker's exit record. Its `step` is 0 unless it left the job gracefully."""
        return self._process.departure if self._process else None

    @property
    def last_departure(self) -> Departure:
        """The exit record of the latest process that has ended."""
        return (self._previous_end[2] if self.running else self.departure) or Departure()

    def program_error(self, relay: Relay, now: float) -> ProgramError | None:
        """Describes the end of the latest process, unless the job or a peer has caused it."""
        departure, status = self.last_departure, self.returncode or 0
        is_caused = departure.is_cut_off or origin_of(relay.error_of(self.name))
        is_refused = departure.refusal and not departure.has_callback_error
        if not self.has_program_error or self.lost or is_caused or is_refused:
            return None
        identity = relay.error_identity(self.name)
        return ProgramError(self.index, status, identity, departure, self._started_at, now)

    def describe_end(self) -> str:
        """Returns for instance `worker 1 failed with exit code 3`."""
        if self.lost:
            return f"{self.name} {self.lost}"
        code = self.returncode or 0
        if code >= 0:
            return f"{self.name} failed with exit code {code}"
        return f"{self.name} was killed by {signal_name(-code)}"

    def start(
        self,
        guard: Watchdog,
        relay: Relay,
        workers: int,
        max_restarts: int,
        now: float,
    ) -> None:
        """Starts the task on its host, whose cores are then shared by `workers` workers."""
        self._previous_end = (self.returncode, self.lost, self.departure)
        self.returncode, self.signalled, self.lost = None, False, ""
        self.is_unreachable, self.host_failed_at, self.launched_at = False, None, None
        self._started_at = now
        if self.restart_at is not None:
            self.restart_at = None
            self.restarts += 1
            self.was_restarted_after_error |= self.has_program_error
        out, err = relay.open(self.name)
        try:
            env = {**self.env, RESTARTS_VARIABLE: str(self.restarts)}
            env[TERMINAL_VARIABLE] = str(int(relay.console.is_terminal))
            env[RESTARTS_LEFT_VARIABLE] = str(max_restarts - self._budget.used(now))
            env[REFILL_VARIABLE] = str(self._budget.seconds_until_refill(now))
            if self.place is None:
                env = with_threads(env, workers)
                self._process = self._start_locally(env, out, err, guard, relay)
            else:
                self._process = self.place.start(self, env, workers, out, err)
        finally:
            os.close(out)
            os.close(err)

    def _start_locally(
        self, env: dict[str, str], out: int, err: int, guard: Watchdog, relay: Relay
    ) -> LocalProcess:
        terminal = relay.terminal
        if terminal is not None:
            env = env | terminal.variables(self.name)
        if terminal is None or self.name != terminal.reader:
            return LocalProcess(self.name, self.command, env, out, err, guard)
        process = LocalProcess(self.name, self.command, env, out, err, guard, STDIN)
        terminal.reader_pid = process.pid
        return process

    def poll(self, relay: Relay) -> bool:
        """Returns whether the task has ended since the previous call. Does not wait."""
        if self._process is None or self.returncode is not None:
            return False
        self.returncode = self._process.poll()
        if self.returncode is None:
            return False
        relay.end(self.name)
        self.chiefs.update(self.last_departure.chiefs)
        if self.is_abandoned and self.departure and self.departure.refusal:
            # It was not too late. It has kept its aggregator running, and was about to raise.
            self.returncode, self.has_program_error = 1, True
        elif self.is_abandoned:
            self.returncode, self.lost, self._process.departure = self._previous_end
        else:
            self._attribute_failure(self.returncode)
        return True

    def _attribute_failure(self, status: int) -> None:
        departure = self.departure or Departure()
        if (departure.is_cut_off and not departure.step) or self.is_unreachable:
            return
        is_own = self.task_type == "worker" and not (self.lost or departure.is_cut_off)
        self.has_program_error = is_own and self.failed and is_error_status(status)

    def abandon_restart(self) -> None:
        """Cancels a planned restart, or kills a restarted process that has no job to join."""
        self.restart_at, self.is_abandoned = None, True
        self.send_signal(signal.SIGKILL)

    def await_host(self, now: float, login_seconds: float) -> bool:
        """Schedules another login if logins have failed for `login_seconds`; uses up no restart."""
        if not (self.is_unreachable and self._budget.is_login_overdue(now, login_seconds)):
            return False
        self.restarts -= 1
        self.restart_at, self.awaits_host = now + _LONG_LOGIN_PAUSE_SECONDS, True
        return True

    def plan_restart(
        self, now: float, max_restarts: int, login_seconds: float, window_seconds: float = math.inf
    ) -> str:
        """Schedules a restart and describes it; returns "" if the task has no restarts left."""
        self.awaits_host = False
        failure = Failure(
            self._started_at, now, self.host_failed_at, self.is_unreachable, self.launched_at
        )
        limit = RestartLimit(max_restarts, window_seconds)
        restart = self._budget.plan(failure, limit, login_seconds)
        if restart is None:
            return ""
        if restart.is_repeat:
            self.restarts -= 1
        pause = restart.pause_seconds
        self.restart_at = now + pause
        window = f" within {window_seconds:g} s" if window_seconds < math.inf else ""
        return f"restarting it in {pause:g} s ({self._budget.used(now)} of {max_restarts}{window})"

    def announce_failure(self) -> None:
        """Notifies the other tasks of a permanent failure, so that they stop waiting."""
        if self.place is None:
            failed_tasks.note(self.env, self.address, self.describe_end())
        else:
            self.place.announce_failure(self)

    def send_signal(self, signum: int) -> None:
        if self._process is not None and self.running:
            self.signalled = True
            self._process.send_signal(signum)

    def close(self) -> None:
        if self._process is not None:
            self._process.close()
            if not self.is_abandoned:
                self.returncode = self._process.poll()


def signal_name(signum: int) -> str:
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"
