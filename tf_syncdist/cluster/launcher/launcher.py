"""Starts the tasks of a job on this machine and looks after them until they have ended."""

import collections
import contextlib
import dataclasses
import math
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from absl import flags

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.cluster.child_process import ChildProcess, guard, let_others_finish
from tf_syncdist.cluster.common_seed import SEED_VARIABLE
from tf_syncdist.cluster.launcher.arguments import LaunchError, check_arguments, workers
from tf_syncdist.cluster.launcher.environment import (
    assign,
    shared_environment,
    tf_config,
    with_threads,
)
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.ports import (
    HOST,
    STATUS_PORT_VARIABLE,
    check_free,
    port_of_page,
    reserve_ports,
)
from tf_syncdist.cluster.service_process import UNFINISHED_STATUS, program

# The first pause; each further one of the same task is twice as long. A task that fails at once
# (a port not yet free, a file that another process is about to write) has some time to do better.
_FIRST_PAUSE_SECONDS = 0.5
_MAX_PAUSE_SECONDS = 30.0

RESTARTS_VARIABLE = "TF_SYNCDIST_RESTARTS"
"""Environment variable that tells a task how often it has been started again."""


class Process(Protocol):
    """A task's process, here or on another machine; `ChildProcess` says more."""

    def poll(self) -> int | None: ...

    def send_signal(self, signum: int) -> None: ...

    def close(self) -> None: ...


class Place(Protocol):
    """Another machine on which tasks run."""

    def start(
        self, task: "Task", environment: Mapping[str, str], workers: int, stdout: int, stderr: int
    ) -> Process: ...

    def tell(self, task: "Task") -> None:
        """Lets the tasks of all machines know that one has failed for good."""


@dataclasses.dataclass(eq=False)
class Task:
    """A process of a job, together with what it has started itself.

    A terminal's Ctrl-C reaches it through the launcher only, and a signal reaches all of it.

    Attributes:
        returncode: Exit code, or minus the signal that killed it; `None` before its end.
        signalled: Whether the launcher has sent it a signal, so that its end is no failure.
        restart_at: When it is going to be started again, if it is.
        lost: How it was lost, if nobody knows of its end.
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

    def __post_init__(self) -> None:
        self.name = f"{self.task_type} {self.index}"
        self.address = f"{self.host}:{self.port}"

    @property
    def running(self) -> bool:
        return self._process is not None and self.returncode is None

    @property
    def goes_on(self) -> bool:
        """Whether it runs or is going to be started again."""
        return self.running or self.restart_at is not None

    @property
    def failed(self) -> bool:
        """Whether it has ended in another way than it should."""
        if self.task_type == "ps" and self.returncode == UNFINISHED_STATUS:
            # That is the workers' failure.
            return False
        return bool(self.returncode) and not self.signalled

    def describe_end(self) -> str:
        """Returns for instance `worker 1 failed with exit code 3`."""
        if self.lost:
            return f"{self.name} {self.lost}"
        code = self.returncode or 0
        if code >= 0:
            return f"{self.name} failed with exit code {code}"
        return f"{self.name} was killed by {signal_name(-code)}"

    def start(self, guard: subprocess.Popen[bytes], relay: Relay, workers: int) -> None:
        """Starts it on its machine, where there are so many workers then."""
        self.returncode, self.signalled, self.lost = None, False, ""
        if self.restart_at is not None:
            self.restart_at = None
            self.restarts += 1
        out, err = relay.open(self.name)
        try:
            env = {**self.env, RESTARTS_VARIABLE: str(self.restarts)}
            if self.place is not None:
                self._process = self.place.start(self, env, workers, out, err)
                return
            env = with_threads(env, workers)
            self._process = process = ChildProcess(self.command, env, out, err, guard)
            if self.task_type == "worker":
                let_others_finish(process.pid)
        finally:
            os.close(out)
            os.close(err)

    def poll(self, relay: Relay) -> bool:
        """Looks, without waiting, whether it has just ended. Only one call says so."""
        if self._process is None or self.returncode is not None:
            return False
        self.returncode = self._process.poll()
        if self.returncode is None:
            return False
        relay.end(self.name)
        return True

    def plan_restart(self, now: float, max_restarts: int) -> str:
        """Says when it is going to be started again; empty if it has been so often enough."""
        if self.restarts >= max_restarts:
            return ""
        pause = min(_FIRST_PAUSE_SECONDS * 2**self.restarts, _MAX_PAUSE_SECONDS)
        self.restart_at = now + pause
        return f"starting it again in {pause:g} s ({self.restarts + 1} of {max_restarts})"

    def tell_others(self) -> None:
        """Lets them wait for it no longer, as it has failed for good."""
        if self.place is None:
            failed_tasks.note(self.env, self.address, self.describe_end())
        else:
            self.place.tell(self)

    def send_signal(self, signum: int) -> None:
        if self._process is not None and self.running:
            self.signalled = True
            self._process.send_signal(signum)

    def close(self) -> None:
        if self._process is not None:
            self._process.close()
            self.returncode = self._process.poll()


def signal_name(signum: int) -> str:
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"


_POLL_SECONDS = 0.02
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# As other programs take them that have a number of processes.
_MORE, _FEWER = signal.SIGTTIN, signal.SIGTTOU


def launch(command: Sequence[str], options: flags.FlagValues) -> int:
    """Runs a job on this machine, passes signals on to its tasks, and waits for its end.

    The options are the flags of `launch`, which say what each means.

    Returns:
        The exit status for the launcher: 0 if all tasks succeeded in the end, that of the task that
        failed first, or 128 plus the signal that stopped the job.
    """
    first_workers, num_workers = workers(options.num_workers)
    check_arguments(command, num_workers, options.grace_seconds)
    page_port = free_page_port(options.status_port)
    gpus = assign(os.environ, num_workers, options.gpus_per_worker)
    env, warning = shared_environment(os.environ)
    if num_workers > 1:
        env[SEED_VARIABLE] = env.get(SEED_VARIABLE) or secrets.token_hex(8)
    with (
        reserve_ports(num_workers + options.num_ps, page_port) as ports,
        failed_tasks.shared_list() as variables,
        contextlib.closing(Relay(options.filter_tf_startup)) as relay,
        guard() as watchdog,
    ):
        env |= variables
        tasks = _make_tasks(
            command, env, gpus.variables, ports[:num_workers], ports[num_workers:], page_port
        )
        for line in filter(None, (warning, *gpus.lines)):
            relay.say(line)
        return LaunchedJob(tasks, relay, watchdog, options, first_workers).run()


def free_page_port(given: int | None) -> int:
    """Returns the port for the job's page on this machine, 0 for none."""
    try:
        port = port_of_page(given)
        check_free(port)
    except ValueError as e:
        raise LaunchError(str(e)) from e
    return port


def _make_tasks(
    command: Sequence[str],
    env: dict[str, str],
    worker_variables: Sequence[dict[str, str]],
    worker_ports: Sequence[int],
    ps_ports: Sequence[int],
    status_port: int,
) -> list[Task]:
    tasks = []
    # The task that has the first service, or starts it.
    with_page = ("ps" if ps_ports else "worker", 0)
    workers, services = ([f"{HOST}:{port}" for port in own] for own in (worker_ports, ps_ports))
    for task_type, ports in (("worker", worker_ports), ("ps", ps_ports)):
        for index, port in enumerate(ports):
            config = tf_config(task_type, index, workers, services)
            page_port = status_port if (task_type, index) == with_page else 0
            own_env = {**env, "TF_CONFIG": config, STATUS_PORT_VARIABLE: str(page_port)}
            if task_type == "worker":
                own_env |= worker_variables[index]
                full_command = [sys.executable, *command]
            else:
                full_command = [*program("tf_syncdist.aggregator"), f"--port={port}"]
            tasks.append(Task(task_type, index, full_command, own_env, port))
    return tasks


@dataclasses.dataclass(eq=False)
class LaunchedJob:
    """The running tasks, and what is done when one ends or a signal arrives.

    If the job is elastic, `first_workers` are started at first; 0 stands for all.
    """

    tasks: Sequence[Task]
    relay: Relay
    watchdog: subprocess.Popen[bytes]
    options: flags.FlagValues
    first_workers: int = 0
    clock: Callable[[], float] = time.monotonic
    news: Callable[[], Iterable[str]] = tuple
    """What has happened since it was asked last, in words."""
    look_for_more: Callable[[], bool] = lambda: False
    """Begins to look for machines that were added, and returns whether there are any."""

    def __post_init__(self) -> None:
        self.tasks = list(self.tasks)
        self._workers = [task for task in self.tasks if task.task_type == "worker"]
        self._received: list[int] = []
        self._stopped_by: int | None = None
        self._first_failed: Task | None = None
        # What is still to be sent to all tasks, mildest first; None unless they are to end.
        self._signals: list[int] | None = None
        self._next_signal_at = 0.0

    def run(self) -> int:
        with self._collect_signals():
            try:
                later = self._workers[self.first_workers :] if self.first_workers else []
                self._start(*(task for task in self.tasks if task not in later))
                if self.first_workers:
                    self._say_workers("this job is elastic")
                    self.relay.say(
                        f"`kill -TTIN {os.getpid()}` starts one more worker, "
                        f"`kill -TTOU {os.getpid()}` ends one"
                    )
                while any(task.goes_on for task in self.tasks):
                    self._step()
                    self.relay.pass_on(_POLL_SECONDS)
            finally:
                # Nothing is left behind, even if an error in the launcher ends the job.
                for task in self.tasks:
                    task.close()
            status = self._conclude()
            self._drain()
        return status

    def add(self, tasks: Sequence[Task]) -> None:
        """Starts more workers than there were places for."""
        self.tasks = [*self.tasks, *tasks]
        self._workers += tasks
        self._start(*tasks)

    def _start(self, *tasks: Task) -> None:
        there = (w for w in self._workers if w in tasks or (w.goes_on and not w.signalled))
        workers = collections.Counter(worker.place for worker in there)
        for task in tasks:
            task.start(self.watchdog, self.relay, workers[task.place])

    def _step(self) -> None:
        self._take_signals()
        for line in self.news():
            self.relay.say(line)
        for task in self.tasks:
            if task.poll(self.relay):
                self._task_ended(task)
        now = self.clock()
        for task in self.tasks:
            if task.restart_at is not None and now >= task.restart_at:
                self._start(task)
                self._restart_services(task)
        if now >= self._next_signal_at:
            self._send_next_signal()

    def _task_ended(self, task: Task) -> None:
        if task.failed:
            goes_on = self._signals is None and (task.task_type == "worker" or self._has_workers)
            plan = task.plan_restart(self.clock(), self.options.max_restarts) if goes_on else ""
            self._say_workers("; ".join(filter(None, (task.describe_end(), plan))))
            if plan:
                return
            self._first_failed = self._first_failed or task
            task.tell_others()
            if self.options.stop_on_failure and not any(other.signalled for other in self.tasks):
                self._stop_all(signal.SIGTERM, signal.SIGKILL)
        elif task.signalled and self._signals is None:
            self._say_workers(f"{task.name} has ended")
        if self._signals is None and not self._has_workers:
            # Services end by themselves after their workers, or else they are asked to.
            self._stop_all(signal.SIGTERM, signal.SIGKILL)
            self._next_signal_at = self.clock() + self.options.grace_seconds

    @property
    def _has_workers(self) -> bool:
        return any(task.goes_on for task in self._workers)

    def _restart_services(self, task: Task) -> None:
        """Starts services again that have ended because all workers seemed to be gone."""
        if task.task_type != "worker" or any(other.returncode == 0 for other in self._workers):
            return
        for service in self.tasks:
            if service.task_type == "ps" and service.returncode in (0, UNFINISHED_STATUS):
                self.relay.say(f"starting {service.name} again for {task.name}")
                self._start(service)

    def _take_signals(self) -> None:
        error = self.relay.console.error
        if error is not None and self._stopped_by is None:
            # Like other programs in a shell's pipeline. SIGPIPE itself would not stop Python.
            self._stopped_by = signal.SIGPIPE
            self._stop_all(signal.SIGTERM, signal.SIGTERM, signal.SIGKILL)
            self.relay.say(f"stopping, as the output cannot be written: {error}")
        # Taken as a set: one Ctrl-C may arrive twice at once, from a terminal and from a wrapper.
        received, self._received = self._received, []
        for signum in received:
            if signum in (_MORE, _FEWER) and self._signals is None:
                self._change_workers(signum)
        for signum in {*received} - {_MORE, _FEWER}:
            if self._stopped_by is None:
                self._stopped_by = signum
                self._stop_all(signum, signal.SIGTERM, signal.SIGKILL)
            self._send_next_signal()

    def _change_workers(self, signum: int) -> None:
        """Starts another worker of an elastic job, or ends the last one."""
        if any(task.returncode == 0 for task in self._workers):
            # The job is about to end.
            return
        if signum == _MORE:
            task = next((task for task in self._workers if not task.goes_on), None)
            if task is not None:
                self._start(task)
            elif any(task.running and task.signalled for task in self._workers):
                # One is about to end.
                self._received.append(signum)
                return
            elif self.look_for_more():
                self.relay.say("connecting to the machines that were added")
                return
        else:
            # Worker 0 has the service.
            running = [task for task in self._workers[1:] if task.running and not task.signalled]
            task = running[-1] if running else None
            if task is not None:
                task.send_signal(signal.SIGTERM)
        if task is None:
            self._say_workers(f"no worker can be {'started' if signum == _MORE else 'ended'}")
        else:
            verb = "started" if signum == _MORE else "ending"
            self._say_workers(f"{verb} {task.name}, as {signal_name(signum)} asks")

    def _say_workers(self, what: str) -> None:
        """Says what has happened and, if the job is elastic, how many workers it has now."""
        count = sum(task.running and not task.signalled for task in self._workers)
        self.relay.say(
            what + f"; {count} of {len(self._workers)} workers" * bool(self.first_workers)
        )

    def _stop_all(self, *signals: int) -> None:
        self._signals, self._next_signal_at = list(signals), 0.0
        for task in self.tasks:
            task.restart_at = None

    def _send_next_signal(self) -> None:
        running = [task for task in self.tasks if task.running]
        if not self._signals or not running:
            return
        signum = self._signals.pop(0)
        self._next_signal_at = self.clock() + self.options.grace_seconds
        for task in running:
            task.send_signal(signum)
        names = ", ".join(task.name for task in running)
        self.relay.say(f"sent {signal_name(signum)} to {names}")

    def _conclude(self) -> int:
        if self._stopped_by is not None:
            self.relay.say(f"job was stopped by {signal_name(self._stopped_by)}")
            return 128 + self._stopped_by
        if self._first_failed is not None:
            # Others may have failed for want of it, and have said more since.
            first = self._first_failed
            self.relay.say(f"job failed: {first.describe_end()}", quoted=first.name)
            code = first.returncode or 0
            return code if code >= 0 else 128 - code
        return 0

    def _drain(self) -> None:
        """Waits for the output's reader as long as nobody wants to stop, as any program does."""
        give_up_at = math.inf
        while not self.relay.close(_POLL_SECONDS) and self.clock() < give_up_at:
            if give_up_at == math.inf and (self._received or self._stopped_by is not None):
                give_up_at = self.clock() + self.options.grace_seconds

    @contextlib.contextmanager
    def _collect_signals(self) -> Iterator[None]:
        """Notes signals instead of acting on them, which only the loop does."""
        changing = (_MORE, _FEWER) if self.first_workers else ()
        previous = {
            signum: signal.signal(signum, lambda number, _: self._received.append(number))
            for signum in (*_STOP_SIGNALS, *changing)
            # Under nohup, the end of the terminal is to be ignored.
            if signum != signal.SIGHUP or signal.getsignal(signum) != signal.SIG_IGN
        }
        try:
            yield
        finally:
            for signum, handler in previous.items():
                signal.signal(signum, handler)
