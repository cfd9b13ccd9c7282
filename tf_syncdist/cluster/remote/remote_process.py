"""The launcher's proxy for a task's process on another host."""

import contextlib
import os
import select
import signal
import threading
import time

from tf_syncdist.cluster.agent import protocol
from tf_syncdist.cluster.departures import Departure
from tf_syncdist.cluster.launcher.call_files import RESULT_VARIABLE
from tf_syncdist.cluster.launcher.output_queue import STDERR, STDOUT
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.remote.ssh.channel import Channel

LOST_STATUS = 255
"""The exit status of a task whose host was lost. ssh uses the same for its own errors."""

UNRESPONSIVE = "the host does not respond"
"""Why the launcher has given up a connection before its timeout."""

_POLL_SECONDS = 0.01
_KILL_SECONDS = 5.0
_BLOCKED_SECONDS = 1.0


class RemoteProcess:
    """Implements `task.Process`, and writes the task's output to the launcher's pipes.

    Attributes:
        has_joined: Whether the worker had joined the job when it ended.
        departure: What the worker recorded when it left the job.
    """

    def __init__(
        self, channel: Channel, host_name: str, task: Task, stdout: int, stderr: int
    ) -> None:
        self.task = task
        self.has_joined = False
        self.departure: Departure | None = None
        self._channel = channel
        self._host_name = host_name
        self._status: int | None = None
        # Keeps the launcher's thread from closing a pipe while the channel's thread writes to it.
        self._pipes_lock = threading.Lock()
        self._pipes = {STDOUT: os.dup(stdout), STDERR: os.dup(stderr)}
        for pipe in self._pipes.values():
            os.set_blocking(pipe, False)

    def poll(self) -> int | None:
        reason = self._channel.lost
        if reason and self._status is None:
            self.task.lost = f"was lost with the connection to {self._host_name} ({reason})"
            login = self._channel.facts
            self.task.is_unreachable = not login.done() or login.exception() is not None
            self.task.host_failed_at = self._channel.last_working_at
            self._end(LOST_STATUS)
        return self._status

    def send_signal(self, signum: int) -> None:
        self._channel.send(protocol.SignalTask(self.task.name, signum))
        is_unresponsive = self._channel.silent_seconds > _KILL_SECONDS
        if signum == signal.SIGKILL and (is_unresponsive or not self._channel.is_ready):
            # The agent stops the task when it misses the launcher's heartbeats.
            self._channel.drop(UNRESPONSIVE)

    def close(self) -> None:
        if self.poll() is None:
            self.send_signal(signal.SIGKILL)
        deadline = time.monotonic() + _KILL_SECONDS
        while self.poll() is None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        self._end(-signal.SIGKILL)

    def handle(self, event: protocol.TaskEvent) -> None:
        """Handles an event of this task, on the channel's thread."""
        if isinstance(event, protocol.TaskLaunched):
            self.task.launched_at = time.monotonic()
        elif isinstance(event, protocol.TaskOutput):
            self._write(event.stream, event.data)
        elif isinstance(event, protocol.TaskResult):
            # The first part replaces the result of an earlier start.
            with open(self.task.env[RESULT_VARIABLE], "ab" if event.offset else "wb") as file:
                file.write(event.data)
        else:
            self.has_joined, self.departure = event.has_joined, event.departure
            self.task.host_failed_at = self._channel.shutdown_at
            self._end(event.status)

    def _write(self, stream: int, data: bytes) -> None:
        """Waits for the reader of the launcher's output, unless the task is being stopped."""
        remaining = memoryview(data)
        writable = select.poll()
        writable.register(self._pipes[stream], select.POLLOUT)
        with contextlib.suppress(BrokenPipeError):
            while remaining:
                is_writable = writable.poll(_BLOCKED_SECONDS * 1000)
                with self._pipes_lock:
                    if self._status is not None or (self.task.signalled and not is_writable):
                        return
                    if is_writable:
                        remaining = remaining[os.write(self._pipes[stream], remaining) :]

    def _end(self, status: int) -> None:
        with self._pipes_lock:
            if self._status is None:
                for pipe in self._pipes.values():
                    os.close(pipe)
                self._status = status
