"""The messages between the launcher and its agents. `framing.py` encodes them.

Both sides run identical source code (`boot.py` checks that), so the protocol has no versions.
"""

from dataclasses import dataclass

from tf_syncdist.cluster.departures import Departure

HEARTBEAT_SECONDS = 1.0
"""Each side sends a `KeepAlive` after this long without another message."""

CHUNK_BYTES = 1 << 20
"""Files are sent in chunks of this size, so that a slow link does not look like a dead one."""


class AgentRequest[ReplyT]:
    """A message that the agent answers with a `ReplyT`."""


# The frames of a connection; see `message_stream.py`.


@dataclass(frozen=True)
class KeepAlive:
    """The heartbeat of either side, which acknowledges the first `received` messages."""

    received: int


@dataclass(frozen=True)
class NumberedMessage:
    number: int
    message: ToAgent | ToLauncher


@dataclass(frozen=True)
class EndOfStream:
    """The sender is ending, so the receiver must not wait for a new connection."""

    reason: str


# Requests and their replies. Relative paths start at the job's working directory.


@dataclass(frozen=True)
class FileInfo:
    """A regular file, or a symbolic link if `link_target` is set."""

    path: str
    size: int
    mtime_ns: int
    mode: int
    link_target: str = ""


@dataclass(frozen=True)
class ExistingFile:
    """What a host has at a path to which the launcher wants to copy a file.

    Attributes:
        info: `None` for a directory or a special file.
        age_seconds: Time since the last modification by the host's clock, if the file was written
            on the host. `None` if it carries the modification time of an original elsewhere.
        is_untouched_copy: Whether `--copy` has written the file, and nothing has changed it since.
    """

    info: FileInfo | None
    age_seconds: float | None = None
    is_untouched_copy: bool = False


@dataclass(frozen=True)
class StatFiles(AgentRequest[list[ExistingFile | None]]):
    """Asks what exists at some paths; `None` stands for nothing."""

    folder: str
    paths: list[str]


@dataclass(frozen=True)
class HashFiles(AgentRequest[list[str]]):
    """Asks for the SHA-256 of some files; "" stands for a file that cannot be read."""

    folder: str
    paths: list[str]


@dataclass(frozen=True)
class WriteFile(AgentRequest[None]):
    """Sends one chunk of a file. The last chunk moves the file into place."""

    folder: str
    file: FileInfo
    data: bytes
    is_first: bool
    is_last: bool


@dataclass(frozen=True)
class ListChanges(AgentRequest[list[FileInfo]]):
    """Asks for the files that have changed since `Prepared.time_ns`."""

    folder: str
    since_ns: int


@dataclass(frozen=True)
class ReadFile(AgentRequest[bytes]):
    """Asks for the chunk of a file that starts at `offset`."""

    folder: str
    path: str
    offset: int


@dataclass(frozen=True)
class Prepared:
    """The resources of a host for this job.

    Attributes:
        ports: Reserved ports, as many as were requested.
        probe_ports: A task's port and an ephemeral port, which answer probes until tasks start.
        interfaces: Addresses with prefix length, such as `10.0.0.2/24`, by network interface.
        ssh_address: The address at which the ssh connection arrived, or "".
        worker_variables: The GPU settings of each worker.
        gpu_notes: Log lines about the GPU assignment.
        gpu_count: Number of GPUs found.
        python: Path of the interpreter.
        aggregator_command: Command that runs the aggregator.
        time_ns: The current time of the working directory's file system.
    """

    ports: list[int]
    probe_ports: list[int]
    interfaces: dict[str, list[str]]
    ssh_address: str
    worker_variables: list[dict[str, str]]
    gpu_notes: list[str]
    gpu_count: int
    python: str
    aggregator_command: list[str]
    time_ns: int


@dataclass(frozen=True)
class Prepare(AgentRequest[Prepared]):
    """Reserves ports, assigns GPUs, and answers probes with `probe_token`."""

    first_worker: int
    num_workers: int
    num_ports: int
    gpus_per_worker: int | None
    probe_token: str


@dataclass(frozen=True)
class ProbeTarget:
    address: str
    port: int
    token: str


@dataclass(frozen=True)
class ProbePorts(AgentRequest[list[str]]):
    """Asks why each target is unreachable; "" stands for a reachable one."""

    targets: list[ProbeTarget]


@dataclass(frozen=True)
class HttpResponse:
    text: str
    content_type: str
    status: int


@dataclass(frozen=True)
class FetchStatus(AgentRequest[HttpResponse]):
    """Fetches a path from the status page of the host's aggregator."""

    address: str
    port: int
    path: str


AnyRequest = (
    StatFiles | HashFiles | WriteFile | ListChanges | ReadFile | Prepare | ProbePorts | FetchStatus
)


@dataclass(frozen=True)
class AgentCall:
    """A request with the number that its reply will carry."""

    number: int
    request: AgentRequest


@dataclass(frozen=True)
class AgentReply:
    number: int
    value: object


@dataclass(frozen=True)
class AgentRefusal:
    """The reply to a request that failed."""

    number: int
    message: str
    errno: int | None


# Commands, which the agent does not answer.


@dataclass(frozen=True)
class AllowReattach:
    """Makes the agent survive its connection, and accept new ones on a Unix socket."""

    socket_name: str


@dataclass(frozen=True)
class ReplaceAgent:
    """After a reconnection: kills the previous agent, and waits until its ports are free."""

    pid: int
    ports: list[int]


@dataclass(frozen=True)
class AppendToSharedFile:
    """Appends to an unnamed file whose path all tasks find in an environment variable."""

    variable: str
    data: bytes


@dataclass(frozen=True)
class SetVariables:
    """Sets environment variables for all tasks."""

    variables: dict[str, str]


@dataclass(frozen=True)
class StartTask:
    """Starts a task on a host whose cores are then shared by `workers` workers."""

    task: str
    address: str
    command: list[str]
    variables: dict[str, str]
    workers: int


@dataclass(frozen=True)
class SignalTask:
    task: str
    signum: int


@dataclass(frozen=True)
class AnnounceFailure:
    """Adds an entry about the task at `address` to the host's list; see `failed_tasks.py`."""

    address: str
    description: str
    has_joined: bool


Command = (
    AllowReattach
    | ReplaceAgent
    | AppendToSharedFile
    | SetVariables
    | StartTask
    | SignalTask
    | AnnounceFailure
)


# Events, which the agent sends on its own.


@dataclass(frozen=True)
class TaskLaunched:
    """The agent has created the process of a task."""

    task: str


@dataclass(frozen=True)
class TaskOutput:
    """Bytes that a task has written to file descriptor `stream`."""

    task: str
    stream: int
    data: bytes


@dataclass(frozen=True)
class TaskResult:
    """The part of a task's result file that starts at `offset`; see `call_files.py`."""

    task: str
    offset: int
    data: bytes


@dataclass(frozen=True)
class TaskExited:
    """Follows the last output of a task."""

    task: str
    status: int
    has_joined: bool
    departure: Departure | None


TaskEvent = TaskLaunched | TaskOutput | TaskResult | TaskExited


@dataclass(frozen=True)
class ShuttingDown:
    """The agent is stopping its tasks and starts no others. Precedes the exits that this causes."""


ToAgent = AgentCall | Command
ToLauncher = AgentReply | AgentRefusal | TaskEvent | ShuttingDown
