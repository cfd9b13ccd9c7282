"""One of the machines of a job, as the launcher sees it, and the processes that it has there."""

import contextlib
import os
import secrets
import select
import shlex
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from tf_syncdist.cluster.launcher.launcher import Task
from tf_syncdist.cluster.machines.channel import BOOT_CODE, Channel
from tf_syncdist.cluster.machines.frames import BEAT_SECONDS, SILENT_SECONDS
from tf_syncdist.cluster.machines.hosts import Host
from tf_syncdist.cluster.machines.readiness import Wanted
from tf_syncdist.cluster.ports import is_own

# After so long without a word, people are told; a bit after the agent has ended, it is given up.
_TOLD_SECONDS = 4 * BEAT_SECONDS
_LOST_SECONDS = SILENT_SECONDS + 5.0

_KILL_SECONDS = 5.0
_BLOCKED_SECONDS = 1.0

# The user's configuration stays, but for what concerns a terminal, and what would be left behind.
_OPTIONS: tuple[str, ...] = ("-T", "-x", "-o", "ClearAllForwardings=yes", "-o", "ControlMaster=no")
_OPTIONS += ("-o", "RemoteCommand=none", "-o", "ConnectTimeout=10")
# So that ssh ends, too, if this launcher is killed while the network is gone.
_OPTIONS += ("-o", "ServerAliveInterval=15", "-o", "ServerAliveCountMax=4")


def is_here(host: Host) -> bool:
    """Returns whether a machine is this one, for which no ssh is needed."""
    return "@" not in host.destination and is_own(host.name)


def what_follows(lost: Iterable[Task], left: Iterable[Task]) -> str:
    """Says whether a job goes on that has lost a machine; docs/guarantees.md has the rules."""
    gone = {task.index for task in lost if task.task_type == "worker"}
    there = {task.index for task in left if task.task_type == "worker"}
    has_lowest = min(there, default=1) < min(gone, default=2)
    if not there:
        return "no other worker is left"
    if len(there) > len(gone) or (len(there) == len(gone) and has_lowest):
        return "the others go on without it"
    return "the others wait for it, as they are too few to go on"


class RemoteProcess:
    """A task's process on another machine, which writes into the launcher's pipes."""

    def __init__(self, channel: Channel, task: Task, stdout: int, stderr: int) -> None:
        self._channel, self.task = channel, task
        self._pipes = {1: os.dup(stdout), 2: os.dup(stderr)}
        for pipe in self._pipes.values():
            os.set_blocking(pipe, False)
        self._status: int | None = None
        self.has_joined = False

    def poll(self) -> int | None:
        return self._status

    def send_signal(self, signum: int) -> None:
        self._channel.tell("signal", task=self.task.name, signum=signum)
        if signum == signal.SIGKILL and self._channel.silent_seconds > _TOLD_SECONDS:
            # The agent ends it, as soon as it misses the launcher.
            self._channel.drop("nothing comes from there")

    def close(self) -> None:
        give_up_at = time.monotonic() + _KILL_SECONDS
        if self._status is None:
            self.send_signal(signal.SIGKILL)
        while self._status is None and time.monotonic() < give_up_at:
            time.sleep(0.01)
        self.end(-signal.SIGKILL)

    def write(self, output: int, data: bytes) -> None:
        """Passes on what the task has written, and waits for whoever reads it."""
        left, pipe = memoryview(data), select.poll()
        pipe.register(self._pipes[output], select.POLLOUT)
        with contextlib.suppress(BrokenPipeError):
            while left and self._status is None:
                if pipe.poll(_BLOCKED_SECONDS * 1000):
                    left = left[os.write(self._pipes[output], left) :]
                elif self.task.signalled:
                    # Nobody reads it, and the end of the task comes behind it.
                    return

    def end(self, status: int) -> None:
        if self._status is None:
            for pipe in self._pipes.values():
                os.close(pipe)
            self._status = status


class Machine:
    """A machine with the tasks that it runs. Its connection is made anew if it was lost.

    Args:
        host: What the user calls it.
        wanted: What it is to have.
        variables: Environment variables of the command.

    Attributes:
        here: Whether it is this one.
        request: What the agent is to prepare, also after a new connection.
        prepared: What it has answered; see `Agent`.
        address: The IP address by which the others know it.
    """

    def __init__(self, host: Host, wanted: Wanted, variables: Mapping[str, str]) -> None:
        self.host, self.here = host, is_here(host)
        self._first = {
            "environment": variables,
            "directory": wanted.directory,
            "script": wanted.script,
            "source": wanted.found["source"],
        }
        self.request: dict[str, Any] = {}
        self.prepared: dict[str, Any] = {}
        self.address = ""
        self._secrets: dict[str, Mapping[str, str]] = {}
        self._all: Sequence[Machine] = [self]
        self._processes: dict[str, RemoteProcess] = {}
        self._is_silent = False
        self._lost = ""
        # The last agent there that this launcher has heard of.
        self._predecessor = 0
        self.open()

    def open(self, has_terminal: bool = False) -> None:
        """Connects to it; `channel.found` tells what came of it."""
        interpreter = [sys.executable, "-c", BOOT_CODE]
        if not self.here:
            options = _OPTIONS if has_terminal else (*_OPTIONS, "-o", "BatchMode=yes")
            command = "exec " + shlex.join(interpreter)
            interpreter = ["ssh", *options, "--", self.host.destination, command]
        self._lost, self._is_silent = "", False
        self.channel = Channel(interpreter, self._first, self._take, has_terminal)

    def close(self) -> None:
        self.channel.close()

    def ask_for(self, num_ps: int, gpus_per_worker: int | None) -> None:
        """Says what the agent is to prepare, besides what the workers need."""
        self.request = {
            "directory": self._first["directory"],
            "workers": self.host.workers,
            # The last one is that of the job's page, which the first machine has.
            "ports": self.host.workers + num_ps + 1,
            "gpus_per_worker": gpus_per_worker,
            "secret": secrets.token_hex(8),
        }

    def begin(
        self, machines: "Sequence[Machine]", files: Mapping[str, str], variables: Mapping[str, str]
    ) -> None:
        """Hands over the job's secrets, after which tasks can start.

        Args:
            machines: Those of the job.
            files: Their contents by the environment variables that are to name them.
            variables: Other environment variables of all tasks.
        """
        self._all, self._secrets = machines, {"files": files, "variables": variables}
        # The same after a new connection.
        self.request["ports"] = self.prepared["ports"]
        self.channel.ask("begin", **self._secrets)

    def start(
        self, task: Task, environment: Mapping[str, str], workers: int, stdout: int, stderr: int
    ) -> RemoteProcess:
        if self._lost:
            found = self.channel.found
            if found.exception(0) is None:
                self._predecessor = found.result(0)["pid"]
            self.close()
            self.open()
            self.channel.ask("prepare", **self.request, predecessor=self._predecessor)
            self.channel.ask("begin", **self._secrets)
        process = self._processes[task.name] = RemoteProcess(self.channel, task, stdout, stderr)
        self.channel.tell(
            "start",
            task=task.name,
            address=task.address,
            command=task.command,
            environment=environment,
            workers=workers,
        )
        return process

    def tell(self, task: Task) -> None:
        has_joined = self._processes[task.name].has_joined
        what = task.describe_end()
        for machine in self._all:
            machine.channel.tell("note", address=task.address, what=what, has_joined=has_joined)

    @property
    def running(self) -> list[Task]:
        """The tasks that run there, as far as is known."""
        return [process.task for process in self._processes.values() if process.poll() is None]

    def news(self) -> Iterator[str]:
        """Yields, in words, that nothing comes from it any more, or that it is back."""
        here, channel = self.running, self.channel
        silent = channel.silent_seconds if here else 0.0
        if silent > _LOST_SECONDS:
            channel.drop(f"nothing came for {silent:.0f} s")
        elif (silent > _TOLD_SECONDS) != self._is_silent:
            self._is_silent = not self._is_silent
            who = " and ".join(task.name for task in here)
            if self._is_silent:
                others = [
                    task for machine in self._all if machine is not self for task in machine.running
                ]
                yield (
                    f"nothing has come from {self.host.name} for {silent:.0f} s, where {who} runs; "
                    f"{what_follows(here, others)}. It is given up after {_LOST_SECONDS:.0f} s"
                )
            elif here:
                yield f"{self.host.name} answers again, where {who} runs"

    def _take(self, fields: dict[str, Any], payload: bytes) -> None:
        """Takes what the agent tells, on the connection's own thread."""
        if "lost" in fields:
            self._lost = fields["lost"]
            for process in list(self._processes.values()):
                if process.poll() is None:
                    process.task.lost = (
                        f"was lost with the connection to {self.host.name} ({self._lost})"
                    )
                    process.end(255)
            return
        process = self._processes[fields["task"]]
        if "output" in fields:
            process.write(fields["output"], payload)
        else:
            process.has_joined = fields["has_joined"]
            process.end(fields["status"])
