"""Executes the launcher's requests and commands on one host. `boot.py` starts it.

When the agent receives SIGTERM, or the launcher exits or stays unreachable, the agent sends SIGTERM
to its tasks and gives them the grace period to save. A broken connection alone ends nothing.
"""

import contextlib
import http.client
import os
import queue
import signal
import ssl
import sys
import threading
import time
from collections.abc import Callable
from typing import IO, NamedTuple, NoReturn, assert_never, cast

from tf_syncdist.cluster import failed_tasks, machine_gpus, result_list, unnamed_files
from tf_syncdist.cluster.agent import cleanup, file_receiver, file_sender, probes, protocol
from tf_syncdist.cluster.agent.launcher_link import LauncherLink
from tf_syncdist.cluster.agent.task_runner import TaskRunner
from tf_syncdist.cluster.child_process import guard
from tf_syncdist.cluster.launcher.environment import assign, shared_environment
from tf_syncdist.cluster.ports import reserve_ports
from tf_syncdist.cluster.service_process import program

_POLL_SECONDS = 0.02
_STATUS_SECONDS = 5.0

_STDOUT, _STDERR = 1, 2


class Bootstrap(NamedTuple):
    """Definitions that `boot.py` passes in, because it must work without this package.

    Attributes:
        signature: Part of the command line of every agent.
        hash_file: The hash function with which the launcher compares files.
    """

    signature: str
    hash_file: Callable[[str], str]


def serve(timeout_seconds: float, grace_seconds: float, bootstrap: Bootstrap) -> NoReturn:
    """Serves the launcher over stdin and stdout, then ends the process."""
    # Stray prints must not corrupt the frames.
    output = os.dup(_STDOUT)
    os.dup2(_STDERR, _STDOUT)
    for signum in (signal.SIGINT, signal.SIGHUP):
        # Only the launcher decides when the job ends.
        signal.signal(signum, signal.SIG_IGN)
    with contextlib.ExitStack() as resources:
        agent = Agent(sys.stdin.buffer, output, resources, bootstrap, grace_seconds)
        signal.signal(signal.SIGTERM, lambda *_: agent.shut_down())
        agent.run(timeout_seconds)
    # A normal exit would wait for the thread that is blocked reading stdin.
    os._exit(0)


class Agent:
    """The state of one host.

    Args:
        source: The stream of the launcher's messages.
        output: The file descriptor that leads to the launcher.
        resources: Collects what must be released at the end.
        bootstrap: The definitions from `boot.py`.
        grace_seconds: How long tasks may take to exit when the agent shuts down.
    """

    def __init__(
        self,
        source: IO[bytes],
        output: int,
        resources: contextlib.ExitStack,
        bootstrap: Bootstrap,
        grace_seconds: float,
    ) -> None:
        self._grace_seconds = grace_seconds
        self._is_shutting_down = False
        self._has_announced_shutdown = False
        self._has_timed_out = False
        self._bootstrap = bootstrap
        self._resources = resources
        self._received: queue.SimpleQueue[protocol.ToAgent] = queue.SimpleQueue()
        self._environment, _ = shared_environment(os.environ)
        self._environment |= resources.enter_context(failed_tasks.shared_list())
        self._environment |= resources.enter_context(result_list.shared_list())
        self._shared_files: dict[str, IO[bytes]] = {}
        self._probe_server: probes.ProbeServer | None = None
        self._receiver = file_receiver.FileReceiver()
        resources.callback(self._receiver.close)
        self._tasks = TaskRunner(self._environment, resources.enter_context(guard()), self._send)
        resources.callback(self._tasks.close)
        self._link = LauncherLink(source, open(output, "wb"), self._received.put)

    def shut_down(self) -> None:
        """Makes `run` stop the tasks and return. A signal handler may call it."""
        self._is_shutting_down = True

    def run(self, timeout_seconds: float) -> None:
        """Serves until the agent shuts down, then stops the tasks."""
        while not (self._link.has_ended or self._is_shutting_down or self._has_timed_out):
            self._poll()
            self._has_timed_out = self._link.silent_seconds > timeout_seconds
        self._is_shutting_down = True
        self._link.stop_listening()
        self._tasks.terminate()
        deadline = time.monotonic() + self._grace_seconds
        while self._tasks.is_busy and time.monotonic() < deadline:
            self._poll()
        self._tasks.close()
        if self._has_timed_out:
            self._link.close(
                f"the host had no heartbeat from the launcher for {timeout_seconds:g} s"
            )
        else:
            self._link.close("the agent has ended")

    def _poll(self) -> None:
        wait_seconds = _POLL_SECONDS
        if self._tasks.is_busy and not self._link.is_congested:
            self._tasks.forward_output(_POLL_SECONDS)
            wait_seconds = 0.0
        with contextlib.suppress(queue.Empty):
            while True:
                self._handle(self._received.get(timeout=wait_seconds))
                wait_seconds = 0.0
        # Not in `run`: a host's SIGTERM also reaches the tasks, which may have exited by now.
        if self._is_shutting_down and not self._has_announced_shutdown:
            self._has_announced_shutdown = True
            self._send(protocol.ShuttingDown())
        self._tasks.report_exits()

    def _handle(self, message: protocol.ToAgent) -> None:
        match message:
            case protocol.AllowReattach():
                self._link.listen(message.socket_name)
            case protocol.AgentCall(
                request=protocol.FetchStatus() | protocol.ProbePorts() | protocol.ListChanges()
            ):
                # These wait for the network or the disk, possibly while tasks run.
                threading.Thread(target=self._answer, args=(message,), daemon=True).start()
            case protocol.AgentCall():
                self._answer(message)
            case protocol.ReplaceAgent():
                signature, seconds = self._bootstrap.signature, self._grace_seconds
                cleanup.end_previous_agent(message.pid, message.ports, signature, seconds)
            case protocol.AppendToSharedFile():
                self._append_to_shared_file(message)
            case protocol.SetVariables():
                self._environment |= message.variables
                if self._probe_server is not None:
                    # The preflight checks are over, and a task needs the port.
                    self._probe_server.close()
            case protocol.StartTask():
                # Otherwise the launcher sees the task as lost when the agent has ended.
                if not self._is_shutting_down:
                    self._tasks.start(message)
            case protocol.SignalTask():
                self._tasks.send_signal(message.task, message.signum)
            case protocol.AnnounceFailure():
                if message.has_joined:
                    failed_tasks.note(self._environment, message.address)
                failed_tasks.note(self._environment, message.address, message.description)
            case _:
                assert_never(message)

    def _answer(self, call: protocol.AgentCall) -> None:
        try:
            value = self._execute(cast(protocol.AnyRequest, call.request))
        except (OSError, ValueError, http.client.HTTPException) as error:
            errno = error.errno if isinstance(error, OSError) else None
            self._send(protocol.AgentRefusal(call.number, str(error), errno))
        else:
            self._send(protocol.AgentReply(call.number, value))

    def _execute(self, request: protocol.AnyRequest) -> object:
        match request:
            case protocol.StatFiles():
                return [file_receiver.existing_file(request.folder, p) for p in request.paths]
            case protocol.HashFiles():
                paths = [os.path.join(request.folder, path) for path in request.paths]
                return [self._bootstrap.hash_file(path) for path in paths]
            case protocol.WriteFile():
                self._receiver.write(request)
                return None
            case protocol.ListChanges():
                return list(file_sender.changed_files(request.folder, request.since_ns))
            case protocol.ReadFile():
                return file_sender.read_chunk(request)
            case protocol.Prepare():
                return self._prepare(request)
            case protocol.ProbePorts():
                return probes.probe_all(request.targets)
            case protocol.FetchStatus():
                return self._fetch_status(request)
            case _:
                assert_never(request)

    def _prepare(self, request: protocol.Prepare) -> protocol.Prepared:
        gpus = assign(
            os.environ, request.num_workers, request.gpus_per_worker, request.first_worker
        )
        gpu_count = 0
        if request.gpus_per_worker is None:
            with contextlib.suppress(machine_gpus.UnknownGpusError):
                gpu_count = len(machine_gpus.find(os.environ))
        ports = self._resources.enter_context(reserve_ports(request.num_ports))
        self._probe_server = probes.ProbeServer(ports[0], request.probe_token)
        # Client address, client port, server address, server port.
        connection = os.environ.get("SSH_CONNECTION", "").split()
        return protocol.Prepared(
            ports=ports,
            probe_ports=self._probe_server.ports,
            interfaces=probes.network_interfaces(),
            ssh_address=connection[2] if len(connection) == 4 else "",
            worker_variables=list(gpus.variables),
            gpu_notes=list(gpus.lines),
            gpu_count=gpu_count,
            python=sys.executable,
            aggregator_command=program("tf_syncdist.aggregator"),
            time_ns=file_sender.file_system_time(os.curdir),
        )

    def _append_to_shared_file(self, command: protocol.AppendToSharedFile) -> None:
        file = self._shared_files.get(command.variable)
        if file is None:
            file = self._resources.enter_context(unnamed_files.create())
            self._shared_files[command.variable] = file
            self._environment[command.variable] = unnamed_files.path_of(file)
        file.write(command.data)
        file.flush()

    def _fetch_status(self, request: protocol.FetchStatus) -> protocol.HttpResponse:
        # The default context rejects certificates that the job's tasks accept.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._environment["TF_SYNCDIST_TLS_CA"])
        headers = {"Authorization": f"Bearer {self._environment['TF_SYNCDIST_TOKEN']}"}
        connection = http.client.HTTPSConnection(
            request.address, request.port, timeout=_STATUS_SECONDS, context=context
        )
        with contextlib.closing(connection):
            connection.request("GET", request.path, headers=headers)
            response = connection.getresponse()
            content_type = response.getheader("Content-Type", "text/plain")
            return protocol.HttpResponse(response.read().decode(), content_type, response.status)

    def _send(self, message: protocol.ToLauncher) -> None:
        # After a timeout, the tasks count as lost, so that a new agent restarts them.
        if not (self._has_timed_out and isinstance(message, protocol.TaskExited)):
            self._link.send(message)
