"""Runs a job's tasks on one machine, as the launcher on another one says.

It ends with the connection to the launcher, or when nothing has come over that for a while, and all
tasks end with it. `boot.py` starts it.
"""

import contextlib
import http.client
import os
import queue
import selectors
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.cluster.child_process import ChildProcess, guard, let_others_finish
from tf_syncdist.cluster.launcher.environment import assign, shared_environment, with_threads
from tf_syncdist.cluster.machines import boot, copies, frames
from tf_syncdist.cluster.machines.doors import Doors, closed
from tf_syncdist.cluster.ports import ANY_HOST, listen, reserve_ports
from tf_syncdist.cluster.service_process import program

_POLL_SECONDS = 0.02
_READ_BYTES = 1 << 16
# Tasks wait for whoever reads the launcher's output, as they would for a reader of their own.
_MOST_UNSENT = 100

_PORT_SECONDS = 5.0
_PAGE_SECONDS = 5.0

_STDOUT, _STDERR = 1, 2


def serve(requests: BinaryIO, answers: int) -> None:
    """Does what the launcher says, until the connection ends."""
    # Whatever else is printed here must not come between the answers.
    own = os.dup(answers)
    os.dup2(_STDERR, answers)
    for signum in (signal.SIGINT, signal.SIGHUP):
        # What is to end a job is sent to the launcher.
        signal.signal(signum, signal.SIG_IGN)
    with contextlib.ExitStack() as until_the_end:
        Agent(requests, own, until_the_end).run()
    # A thread may still wait for the launcher, for which Python would not end.
    os._exit(0)


class Agent:
    """The tasks of one machine, and what the launcher asks for.

    Args:
        requests: Where the launcher's messages come from.
        answers: The descriptor that leads to it.
        until_the_end: Holds what is to be undone at the end.
    """

    def __init__(
        self, requests: BinaryIO, answers: int, until_the_end: contextlib.ExitStack
    ) -> None:
        self._requests, self._answers, self._until_the_end = requests, answers, until_the_end
        self._received: queue.SimpleQueue[tuple[dict[str, Any], bytes] | None] = queue.SimpleQueue()
        self._unsent: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._selector = selectors.DefaultSelector()
        self._tasks: dict[str, ChildProcess] = {}
        self._addresses: dict[str, str] = {}
        self._heard_at = self._said_at = time.monotonic()
        self._watchdog: subprocess.Popen[bytes] = until_the_end.enter_context(guard())
        self._environment: dict[str, str] = {}
        self._doors: Doors | None = None
        self._receiver = until_the_end.enter_context(contextlib.closing(copies.Receiver()))
        for act in (self._receive, self._send):
            threading.Thread(target=act, daemon=True).start()

    def run(self) -> None:
        """Returns when the launcher is gone, or wants nothing more; no task is left then."""
        try:
            while time.monotonic() < self._heard_at + frames.SILENT_SECONDS:
                self._pass_on()
                while not self._received.empty():
                    message = self._received.get()
                    if message is None:
                        return
                    self._answer(*message)
                for name in list(self._tasks):
                    self._look_after(name)
                if time.monotonic() > self._said_at + frames.BEAT_SECONDS:
                    self._said_at = time.monotonic()
                    self._unsent.put(frames.pack())
        finally:
            for process in self._tasks.values():
                process.close()

    # What the launcher asks for. The names are those in its messages.

    def _do_compare(self, folder: str, listed: Sequence[Sequence[Any]]) -> dict[str, Any]:
        return {"differing": self._receiver.compare(folder, listed)}

    def _do_put(
        self, folder: str, entry: Sequence[Any], is_first: bool, is_last: bool, data: bytes = b""
    ) -> dict[str, Any]:
        self._receiver.put(folder, copies.Entry(*entry), data, is_first, is_last)
        return {}

    def _do_prepare(
        self,
        directory: str,
        workers: int,
        ports: Sequence[int] | int,
        gpus_per_worker: int | None,
        secret: str,
        predecessor: int = 0,
    ) -> dict[str, Any]:
        """Finds out what tasks need here, and opens the ports to try whether others reach them."""
        # Where only the script's folder was brought along.
        os.makedirs(directory, exist_ok=True)
        os.chdir(directory)
        if not isinstance(ports, int):
            _end_predecessor(predecessor, ports)
        gpus = assign(os.environ, workers, gpus_per_worker)
        environment, _warning = shared_environment(os.environ)
        self._environment = environment | self._until_the_end.enter_context(
            failed_tasks.shared_list()
        )
        if isinstance(ports, int):
            ports = self._until_the_end.enter_context(reserve_ports(ports))
            self._doors = Doors(ports[:1], secret)
        return {
            # The client's address and port, and those at which it has reached this machine.
            "address": (os.environ.get("SSH_CONNECTION", "").split() or [""] * 4)[2],
            "ports": ports,
            "doors": self._doors.ports if self._doors else [],
            "variables": gpus.variables,
            "lines": gpus.lines,
            "python": sys.executable,
            "service": program("tf_syncdist.aggregator"),
        }

    def _do_try_doors(self, doors: Sequence[tuple[str, int, str]]) -> dict[str, Any]:
        return {"closed": closed(doors)}

    def _do_begin(self, files: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, Any]:
        """Takes the job's secrets, which are in no file that has a name."""
        if self._doors is not None:
            self._doors.close()
        for name, text in files.items():
            file = self._until_the_end.enter_context(_unnamed_file())
            file.write(text.encode())
            file.flush()
            self._environment[name] = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        self._environment |= variables
        return {}

    def _do_start(
        self,
        task: str,
        address: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        workers: int,
    ) -> None:
        (out, out_writer), (err, err_writer) = os.pipe(), os.pipe()
        try:
            env = with_threads({**self._environment, **environment}, workers)
            process = ChildProcess(command, env, out_writer, err_writer, self._watchdog)
        finally:
            os.close(out_writer)
            os.close(err_writer)
        if task.startswith("worker"):
            let_others_finish(process.pid)
        for reader, number in ((out, _STDOUT), (err, _STDERR)):
            os.set_blocking(reader, False)
            self._selector.register(reader, selectors.EVENT_READ, (task, number))
        self._tasks[task], self._addresses[task] = process, address

    def _do_signal(self, task: str, signum: int) -> None:
        if task in self._tasks:
            self._tasks[task].send_signal(signum)

    def _do_get(self, address: str, port: int, path: str) -> dict[str, Any]:
        """Returns what the job's page on this machine has at a path."""
        context = ssl.create_default_context(cafile=self._environment["TF_SYNCDIST_TLS_CA"])
        login = {"Authorization": f"Bearer {self._environment['TF_SYNCDIST_TOKEN']}"}
        page = http.client.HTTPSConnection(address, port, timeout=_PAGE_SECONDS, context=context)
        with contextlib.closing(page):
            page.request("GET", path, headers=login)
            answer = page.getresponse()
            text = answer.read().decode()
            return {"page": (text, answer.getheader("Content-Type"), answer.status)}

    def _do_note(self, address: str, what: str, has_joined: bool) -> None:
        if has_joined:
            failed_tasks.note(self._environment, address)
        failed_tasks.note(self._environment, address, what)

    # How.

    def _answer(self, fields: dict[str, Any], payload: bytes) -> None:
        call, what = fields.pop("call", None), fields.pop("what", None)
        if what is None:
            return
        if payload:
            fields["data"] = payload
        if what == "get":
            # It may take long, and the tasks are not to wait for that.
            arguments = (call, what, fields)
            threading.Thread(target=self._do, args=arguments, daemon=True).start()
        else:
            self._do(call, what, fields)

    def _do(self, call: int | None, what: str, fields: dict[str, Any]) -> None:
        try:
            found = getattr(self, f"_do_{what}")(**fields)
        except (OSError, ValueError, http.client.HTTPException) as error:
            found = {"objection": str(error)}
        if call is not None:
            self._unsent.put(frames.pack(call=call, answer=found))

    def _look_after(self, name: str) -> None:
        """Tells the launcher of a task's end, behind all that it has written."""
        status = self._tasks[name].poll()
        if status is None:
            return
        for key in list(self._selector.get_map().values()):
            if key.data[0] == name:
                self._read(key, is_last=True)
        del self._tasks[name]
        has_joined = failed_tasks.has_joined(self._environment, self._addresses[name])
        self._unsent.put(frames.pack(task=name, status=status, has_joined=has_joined))

    def _pass_on(self) -> None:
        if not self._tasks or self._unsent.qsize() > _MOST_UNSENT:
            time.sleep(_POLL_SECONDS)
            return
        for key, _ in self._selector.select(_POLL_SECONDS):
            self._read(key)

    def _read(self, key: selectors.SelectorKey, is_last: bool = False) -> None:
        data = b"-"
        while data:
            data = b""
            with contextlib.suppress(BlockingIOError):
                data = os.read(key.fd, _READ_BYTES)
                if not data:
                    is_last = True
            if data:
                task, number = key.data
                self._unsent.put(frames.pack(data, task=task, output=number))
            if not is_last:
                return
        self._selector.unregister(key.fd)
        os.close(key.fd)

    def _receive(self) -> None:
        message: tuple[dict[str, Any], bytes] | None = ({}, b"")
        while message is not None:
            message = frames.read(self._requests)
            self._heard_at = time.monotonic()
            self._received.put(message)

    def _send(self) -> None:
        try:
            while True:
                left = memoryview(self._unsent.get())
                while left:
                    left = left[os.write(self._answers, left) :]
        except OSError:
            # Nobody reads them any more.
            self._received.put(None)


def _unnamed_file() -> BinaryIO:
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("tf_syncdist"), "wb")
    import tempfile

    return tempfile.TemporaryFile()  # type: ignore[return-value]


def _end_predecessor(pid: int, ports: Sequence[int]) -> None:
    """Ends an agent that has lost the launcher, and waits until its tasks have left their ports."""
    with contextlib.suppress(OSError):
        # Another process may have its number by now.
        if boot.WORDS.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, signal.SIGKILL)
    give_up_at = time.monotonic() + _PORT_SECONDS
    for port in ports:
        while time.monotonic() < give_up_at:
            try:
                listen(ANY_HOST, port, 1).close()
                break
            except OSError:
                time.sleep(_POLL_SECONDS)
