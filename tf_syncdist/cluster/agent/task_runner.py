"""Runs the tasks of one host, and reports their output and exits to the launcher."""

import os
import selectors
import signal
from collections.abc import Callable, Mapping
from typing import IO, NamedTuple

from tf_syncdist.cluster import failed_tasks, unnamed_files
from tf_syncdist.cluster.agent import protocol
from tf_syncdist.cluster.child_process import Watchdog
from tf_syncdist.cluster.launcher.call_files import RESULT_VARIABLE
from tf_syncdist.cluster.launcher.environment import with_threads
from tf_syncdist.cluster.launcher.output_queue import STDERR, STDOUT
from tf_syncdist.cluster.launcher.task import LocalProcess

# The largest capacity that an unprivileged process can give a pipe, so one read empties it.
_READ_BYTES = 1 << 20

# The status with which shells report a command that cannot be executed.
_CANNOT_EXECUTE = 126


class _RunningTask(NamedTuple):
    process: LocalProcess
    address: str
    result: IO[bytes] | None


class TaskRunner:
    """The running tasks of a host.

    Args:
        environment: The variables of all tasks. The caller may add to it later.
        watchdog: Kills the tasks if this process is killed.
        send: Sends an event to the launcher.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        watchdog: Watchdog,
        send: Callable[[protocol.TaskEvent], None],
    ) -> None:
        self._environment = environment
        self._watchdog = watchdog
        self._send = send
        self._selector = selectors.DefaultSelector()
        self._tasks: dict[str, _RunningTask] = {}

    @property
    def is_busy(self) -> bool:
        """Whether any task is running."""
        return bool(self._tasks)

    def start(self, command: protocol.StartTask) -> None:
        """Starts a task. A task that cannot start is reported like one that failed."""
        name = command.task
        writers: list[int] = []
        try:
            for stream in (STDOUT, STDERR):
                reader, writer = os.pipe()
                writers.append(writer)
                os.set_blocking(reader, False)
                self._selector.register(reader, selectors.EVENT_READ, (name, stream))
            env = with_threads({**self._environment, **command.variables}, command.workers)
            result = None
            if RESULT_VARIABLE in env:
                # The launcher's path is of no use on this host.
                result = unnamed_files.create()
                env[RESULT_VARIABLE] = unnamed_files.path_of(result)
            stdout, stderr = writers
            process = LocalProcess(name, command.command, env, stdout, stderr, self._watchdog)
            self._tasks[name] = _RunningTask(process, command.address, result)
            self._send(protocol.TaskLaunched(name))
        except OSError as error:
            self._send(protocol.TaskOutput(name, STDERR, f"cannot start: {error}\n".encode()))
            self._send(protocol.TaskExited(name, _CANNOT_EXECUTE, False, None))
        finally:
            for writer in writers:
                os.close(writer)

    def send_signal(self, name: str, signum: int) -> None:
        if name in self._tasks:
            self._tasks[name].process.send_signal(signum)

    def terminate(self) -> None:
        """Sends SIGTERM to all tasks."""
        for name in self._tasks:
            self.send_signal(name, signal.SIGTERM)

    def forward_output(self, seconds: float) -> None:
        """Waits up to `seconds` for output, and sends what is available."""
        for key, _ in self._selector.select(seconds):
            self._read(key)

    def report_exits(self) -> None:
        """Sends the remaining output and the exit status of each task that has ended."""
        for name, task in list(self._tasks.items()):
            status = task.process.poll()
            if status is None:
                continue
            for key in list(self._selector.get_map().values()):
                if key.data[0] == name:
                    self._read(key, is_last=True)
            del self._tasks[name]
            if task.result is not None:
                self._send_result(name, task.result)
            has_joined = failed_tasks.has_joined(self._environment, task.address)
            self._send(protocol.TaskExited(name, status, has_joined, task.process.departure))

    def close(self) -> None:
        """Kills all tasks."""
        for task in self._tasks.values():
            task.process.close()

    def _send_result(self, name: str, result: IO[bytes]) -> None:
        with result:
            offset = 0
            while data := result.read(protocol.CHUNK_BYTES):
                self._send(protocol.TaskResult(name, offset, data))
                offset += len(data)

    def _read(self, key: selectors.SelectorKey, is_last: bool = False) -> None:
        try:
            data = os.read(key.fd, _READ_BYTES)
            is_last = is_last or not data
        except BlockingIOError:
            data = b""
        if data:
            name, stream = key.data
            self._send(protocol.TaskOutput(name, stream, data))
        if is_last:
            self._selector.unregister(key.fd)
            os.close(key.fd)
