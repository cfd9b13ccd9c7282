"""One host of a job as the launcher sees it: its connection, its resources and its tasks."""

import contextlib
import secrets
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.cluster.agent import boot, protocol
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.ports import is_own
from tf_syncdist.cluster.remote.host_list import HostSpec
from tf_syncdist.cluster.remote.remote_process import UNRESPONSIVE, RemoteProcess
from tf_syncdist.cluster.remote.ssh import ssh_command
from tf_syncdist.cluster.remote.ssh.channel import Channel, HostLostError

PROMPT_SECONDS = 120.0
"""How long the user has to answer ssh's prompts; sshd's default LoginGraceTime."""

DOWN_SECONDS = 8.0
"""A host counts as down after this long without a heartbeat."""


def is_local(spec: HostSpec) -> bool:
    """Returns whether a host is the launcher's own, which needs no ssh."""
    return spec.destination == spec.hostname and is_own(spec.hostname)


class RemoteHost:
    """Implements `task.Place`. After the first `connect`, it reconnects to restart a task.

    Args:
        spec: The user's entry for the host.
        options: How to log in.
        request: The request for `boot.py`, if the host is reached through ssh.
        local_request: The request if it is the launcher's own host.
        recheck: Repeats the preflight checks after a reconnect; returns whether they have passed.

    Attributes:
        is_local: Whether this is the launcher's own host.
        prepared: The host's resources; the preflight checks set it.
        address: The IP address by which the tasks reach the host; the preflight checks set it.
        notes: Log lines from the preflight checks.
        probe_token: Identifies this host to the probes of the others.
    """

    channel: Channel
    prepared: protocol.Prepared

    def __init__(
        self,
        spec: HostSpec,
        options: ssh_command.LoginOptions,
        request: boot.BootRequest,
        local_request: boot.BootRequest,
        recheck: Callable[[RemoteHost], bool],
    ) -> None:
        self.spec = spec
        self.name = spec.name
        self.is_local = is_local(spec)
        self.address = ""
        self.notes: list[str] = []
        self.probe_token = secrets.token_hex(8)
        self._options = options
        self._request = local_request if self.is_local else request
        self._job_hosts: Sequence[RemoteHost] = [self]
        # The commands that a new agent needs before it can start tasks.
        self._job_state: list[protocol.Command] = []
        self._processes: dict[str, RemoteProcess] = {}
        self._agent_pid = 0
        self._recheck = recheck

    @property
    def is_logged_in(self) -> bool:
        """Whether the latest login has succeeded."""
        return self.channel.facts.done() and self.channel.facts.exception() is None

    @property
    def is_down(self) -> bool:
        is_connected = self.is_logged_in and not self.channel.lost
        return not is_connected or self.channel.silent_seconds > DOWN_SECONDS

    @property
    def facts(self) -> boot.HostFacts:
        """The host's interpreter, package versions and setup; available after the login."""
        return self.channel.facts.result(0)

    @property
    def status_port(self) -> int:
        """The port that is reserved for the status page of the host's aggregator."""
        return self.prepared.ports[-1]

    @property
    def running_tasks(self) -> list[Task]:
        """The tasks that are running, as far as the launcher knows."""
        return [process.task for process in self._processes.values() if process.poll() is None]

    def connect(self, interactive: bool = False, is_reconnect: bool = False) -> None:
        """Starts a login in the background; `channel.facts` resolves when it is over."""
        if self.is_local:
            command = ssh_command.local_command()
        else:
            command = ssh_command.remote_command(self.spec.destination, self._options, interactive)
        seconds = self._options.start_timeout_seconds + (PROMPT_SECONDS if interactive else 0.0)
        self.channel = Channel(
            command, self._request, seconds, self._handle, interactive, is_reconnect
        )

    @contextlib.contextmanager
    def naming_errors(self) -> Iterator[None]:
        """Turns a lost connection or an overdue reply into a `HostLostError` with the host."""
        try:
            yield
        except (HostLostError, TimeoutError) as error:
            raise HostLostError(
                f"{self.name}: the agent stopped responding ({str(error) or 'no answer'})\n"
                "    fix: check the host and its network, then start the job again"
            ) from None

    def wait_for[ReplyT](self, reply: futures.Future[ReplyT], seconds: float) -> ReplyT:
        """Waits for a reply from this host; raises `HostLostError` on a timeout or disconnect."""
        with self.naming_errors():
            return reply.result(seconds)

    def join_job(
        self,
        hosts: Sequence[RemoteHost],
        files: Mapping[str, bytes],
        variables: Mapping[str, str],
    ) -> None:
        """Sends this host the job's shared files and environment, so that its tasks can start.

        Args:
            hosts: All hosts of the job. The caller may add to the list later.
            files: Contents of files, by the environment variable that will hold each one's path.
            variables: Other environment variables.
        """
        self._job_hosts = hosts
        self._allow_reattach(self.channel)
        for variable, data in files.items():
            for start in range(0, len(data), protocol.CHUNK_BYTES):
                chunk = data[start : start + protocol.CHUNK_BYTES]
                self._send_job_state(protocol.AppendToSharedFile(variable, chunk))
        self._send_job_state(protocol.SetVariables(dict(variables)))

    def start(
        self, task: Task, environment: Mapping[str, str], workers: int, stdout: int, stderr: int
    ) -> RemoteProcess:
        if self.channel.lost:
            self._reconnect()
        process = RemoteProcess(self.channel, self.name, task, stdout, stderr)
        self._processes[task.name] = process
        self.channel.send(
            protocol.StartTask(
                task=task.name,
                address=task.address,
                command=list(task.command),
                variables=dict(environment),
                workers=workers,
            )
        )
        return process

    def program(self, module: str) -> list[str]:
        return [*self.prepared.aggregator_command[:-1], module]

    def announce_failure(self, task: Task) -> None:
        announcement = protocol.AnnounceFailure(
            address=task.address,
            description=task.describe_end(),
            has_joined=self._processes[task.name].has_joined,
        )
        for host in self._job_hosts:
            host._send_job_state(announcement)

    def announce_state(self, is_down: bool) -> None:
        """Notifies the tasks of all hosts that this host is down, or up again."""
        state = failed_tasks.HOST_DOWN if is_down else failed_tasks.HOST_UP
        for process in self._processes.values():
            for host in self._job_hosts:
                host._send_job_state(protocol.AnnounceFailure(process.task.address, state, False))

    def give_up(self) -> None:
        if not self.channel.lost:
            self.channel.drop(UNRESPONSIVE)

    def _send_job_state(self, command: protocol.Command) -> None:
        self._job_state.append(command)
        self.channel.send(command)

    def _allow_reattach(self, channel: Channel) -> None:
        if not self.is_local:
            channel.allow_reattach(ssh_command.attach_command(self.spec.destination, self._options))

    def _reconnect(self) -> None:
        if self.is_logged_in:
            self._agent_pid = self.facts["pid"]
        self.channel.close()
        self.connect(is_reconnect=not self.is_local)
        self.channel.send(protocol.ReplaceAgent(self._agent_pid, self.prepared.ports))
        # The host may have lost its disk, so tasks start only when it has passed the checks again.
        self.channel.hold()
        for command in self._job_state:
            self.channel.send(command)
        threading.Thread(target=self._readmit, args=(self.channel,), daemon=True).start()

    def _readmit(self, channel: Channel) -> None:
        has_passed = False
        try:
            # The login has a deadline, and a failed one has ended the connection.
            has_passed = channel.facts.exception() is not None or self._recheck(self)
        finally:
            if has_passed:
                self._allow_reattach(channel)
                channel.release()
            else:
                channel.drop("it failed the preflight check")

    def _handle(self, event: protocol.TaskEvent) -> None:
        self._processes[event.task].handle(event)
