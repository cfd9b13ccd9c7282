"""Runs a job of several processes for a test and gathers what they have written.

`run_job` starts one process per task of a cluster on this machine, all running the same script of
`programs/` with the same JSON arguments, and waits for their end. Each worker writes
`worker-I.json` (see `programs/task.py`); what a task prints goes to a file. Nothing is left behind.

A test that does something while its job runs has `Processes` instead.
"""

import atexit
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import tf_syncdist
from tf_syncdist.cluster.ports import reserve_ports

from . import alarms, worker_slots
from .forked import ForkedProcess, ForkServer

PROGRAMS = Path(__file__).parent / "programs"
_ROOT = Path(tf_syncdist.__file__).parents[1]
_MARK = "TF_SYNCDIST_TEST_JOB"
_TAIL_LINES = 80
_END_SECONDS = 40.0
# A file's job may need 180 CPU seconds, and each of its workers may get a quarter of a core.
_SHARED_JOB_SECONDS = 900.0
# Several workers share two cores.
_ENVIRONMENT = {
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "TF_NUM_INTRAOP_THREADS": "1",
    "TF_NUM_INTEROP_THREADS": "2",
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "-1",
    "PYTHONFAULTHANDLER": "1",
    "PYTHONUNBUFFERED": "1",
    "PYTHONPATH": str(_ROOT),
    # Even the collectives of tiny models then need several chunks.
    "TF_SYNCDIST_TEST_CHUNK_BYTES": "1024",
}
# For processes that import TensorFlow themselves, such as a launcher's workers.
_COLD_START = {"PYTHONPATH": os.pathsep.join([str(PROGRAMS.parents[1] / "core_only"), str(_ROOT)])}
# These programs test how a worker exits. `run_job` skips the interpreter's teardown for all others.
_NEED_TEARDOWN = ("busy_input_at_exit.py", "interrupts.py", "process_effects.py")

Cluster = dict[str, list[str]]


class JobResult(NamedTuple):
    """What a job left behind. Tasks are called "worker 0", "ps 0" and so on.

    Args:
        results: What each worker wrote, by the index of the worker.
        logs: What each task printed.
        ended: When each task ended, in seconds after the first start.
        addresses: The cluster.
        directory: Where the tasks have run.
    """

    results: dict[int, dict[str, Any]]
    logs: dict[str, str]
    ended: dict[str, float]
    addresses: Cluster
    directory: Path

    def each(self, *path: str) -> list[Any]:
        """Returns one item of every worker's result, in the order of the workers."""
        found = []
        for _, value in sorted(self.results.items()):
            for name in path:
                value = value[name]
            found.append(value)
        return found

    def common(self, *path: str) -> Any:
        """Returns an item that is the same in every worker's result."""
        values = self.each(*path)
        assert values, "no worker has written a result"
        assert all(v == values[0] for v in values), f"workers differ in {path}: {values}"
        return values[0]


class Processes:
    """The processes of a job; what is left of them is killed at the end of the `with` block.

    Args:
        directory: Where they run and their logs are.
        warns: The keys of `alarms.PATTERNS` that the job may warn of; any other fails the test. If
            a worker is expected to fail or to diverge, that includes "missing".

    Attributes:
        started: By name. A log has the name of its process.
        ended: When they were seen to have ended.
    """

    def __init__(self, directory: Path, warns: Collection[str] = ()) -> None:
        self.directory = directory
        self.warns = set(warns)
        if "diverged" in self.warns:
            # Steps do not wait for a worker while it restores its weights from a peer.
            self.warns.add("missing")
        self.started: dict[str, subprocess.Popen | ForkedProcess] = {}
        self.ended: dict[str, float] = {}
        # An earlier job in the same directory may have written to the same logs.
        self._log_starts: dict[str, int] = {}
        self._mark = uuid.uuid4().hex
        self._began_at = time.monotonic()

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        # Read first, because the processes would report each other's end.
        logs = {name: self.text(name)[start:] for name, start in self._log_starts.items()}
        for process in self.started.values():
            if process.poll() is None:
                process.kill()
        for process in self.started.values():
            process.wait()
        for pid in self._living():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if error is None and (message := alarms.unexpected(logs, self.warns)):
            self.fail(message)

    @property
    def seconds(self) -> float:
        """How long ago the job began."""
        return time.monotonic() - self._began_at

    def start(
        self, name: str, arguments: Sequence[str], variables: Mapping[str, str]
    ) -> subprocess.Popen | ForkedProcess:
        """Starts a module ("-m", ...) by Python itself, and a script by the fork server."""
        variables = {**variables, _MARK: self._mark}
        log = self.log(name)
        log.touch()
        # Only the fork server appends.
        self._log_starts[name] = 0 if arguments[0] == "-m" else len(self.text(name))
        if arguments[0] != "-m":
            process = fork_server().start(arguments, variables, self.directory, log)
        else:
            with log.open("wb") as file:
                process = subprocess.Popen(
                    [sys.executable, *arguments],
                    cwd=self.directory,
                    env=environment() | _COLD_START | variables,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
        self.started[name] = process
        return process

    def log(self, name: str) -> Path:
        """Returns where a process prints to."""
        return self.directory / f"{name.replace(' ', '-')}.log"

    def text(self, name: str) -> str:
        """Returns what a process has printed so far."""
        return self.log(name).read_text(errors="replace")

    def see_ends(self, statuses: Mapping[str, int]) -> None:
        """Notes who has ended.

        Args:
            statuses: Expected exit statuses other than 0.
        """
        if any(name.startswith("worker") and status for name, status in statuses.items()):
            self.warns.add("missing")
        for name, process in self.started.items():
            if name not in self.ended and process.poll() is not None:
                self.ended[name] = self.seconds
                if process.returncode != statuses.get(name, 0):
                    self.fail(f"{name} has ended with status {process.returncode}")

    def wait(self, seconds: float, statuses: Mapping[str, int]) -> None:
        """Waits for the end of all, and of what they have started."""
        while len(self.ended) < len(self.started):
            self.see_ends(statuses)
            if self.seconds > seconds:
                self.fail(f"the job has not ended within {seconds:g} s")
            time.sleep(0.05)
        deadline = time.monotonic() + _END_SECONDS
        while left := self._living():
            if time.monotonic() > deadline:
                self.fail(f"processes were left behind: {left}")
            time.sleep(0.05)

    def wait_for(self, name: str, pattern: str, count: int = 1, seconds: float = 150.0) -> None:
        """Waits until a process has printed so many matches of a pattern."""
        deadline = time.monotonic() + seconds
        while len(re.findall(pattern, self.text(name))) < count:
            if self.started[name].poll() is not None or time.monotonic() > deadline:
                self.fail(f"{name} has not printed {pattern!r} {count} times")
            time.sleep(0.05)

    def fail(self, why: str) -> None:
        """Fails the test, with the ends of all logs."""
        running = {n: p for n, p in self.started.items() if p.poll() is None}
        for process in running.values():
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGABRT)  # Python's fault handler prints where it is.
        for process in running.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(5)
        # The stacks of stuck processes come last, so that they survive in a truncated log.
        tails = [
            f"---- {name} (status {self.started[name].poll()}) ----\n"
            + "\n".join(self.text(name).splitlines()[-_TAIL_LINES:])
            for name in sorted(self.started, key=running.__contains__)
        ]
        still = ", ".join(running) or "none"
        raise AssertionError("\n".join([f"{why}; still running: {still}", *tails]))

    def _living(self) -> dict[int, str]:
        """Returns the processes of this job that are alive, also those that tasks have started."""
        found = {}
        mark = f"{_MARK}={self._mark}".encode()
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if mark in (entry / "environ").read_bytes().split(b"\0"):
                    command = (entry / "cmdline").read_bytes().replace(b"\0", b" ")
                    found[int(entry.name)] = command.decode(errors="replace")
        return found


@contextlib.contextmanager
def free_cluster(workers: int, ps: int = 0) -> Iterator[Cluster]:
    """Yields a cluster on ports of this machine that nobody else takes meanwhile."""
    with reserve_ports(workers + ps) as ports:
        addresses = [f"127.0.0.1:{port}" for port in ports]
        yield {"worker": addresses[:workers]} | ({"ps": addresses[workers:]} if ps else {})


def tf_config(cluster: Cluster, task: str) -> dict[str, str]:
    """Returns the variable that tells a task, such as "worker 1", who it is."""
    kind, index = task.split()
    config = {"cluster": cluster, "task": {"type": kind, "index": int(index)}}
    return {"TF_CONFIG": json.dumps(config)} if any(cluster.values()) else {}


def service(address: str) -> list[str]:
    """Returns what a `ps` task runs."""
    return ["-m", "tf_syncdist.aggregator", f"--port={address.rpartition(':')[2]}"]


def run_job(
    program: str | Path,
    directory: Path,
    *,
    workers: int,
    ps: int = 0,
    arguments: Mapping[str, Any] | Sequence[str] = (),
    seconds: float = 240.0,
    statuses: Mapping[str, int] | None = None,
    start: Sequence[str] | None = None,
    ps_runs_program: bool = False,
    environment: Mapping[str, str] | None = None,
    warns: Collection[str] = (),
) -> JobResult:
    """Runs a program in every task of a cluster and waits for the end of all of them.

    Args:
        program: Name of a file in `programs/`, or another path.
        directory: Where results and logs are written.
        workers: How many workers the cluster has; 0 for one process without a cluster.
        ps: How many `ps` tasks it has.
        arguments: Given to the program as JSON, or flags.
        seconds: How long the job may take.
        statuses: Expected exit status of tasks that do not end with 0; their results are optional.
        start: The tasks that are started, if not all.
        ps_runs_program: Whether a `ps` task runs the program too, as opposed to
            `python -m tf_syncdist.aggregator`.
        environment: Environment variables of all tasks.
        warns: See `Processes`.

    Returns:
        A `JobResult`.

    Raises:
        AssertionError: If a task does not end in time, or not with the expected status, or writes
            no result, or leaves a process behind, or warns unexpectedly. The message has the ends
            of all logs.
    """
    statuses = statuses or {}
    flags = arguments
    if isinstance(arguments, Mapping) or not arguments:
        flags = [json.dumps({"directory": str(directory), **dict(arguments)})]
    command = [str(PROGRAMS / program), *flags]
    teardown = str(int(Path(program).name in _NEED_TEARDOWN))
    variables = {"TF_SYNCDIST_TEST_TEARDOWN": teardown, **(environment or {})}
    with (
        worker_slots.reserved(max(1, workers)),
        free_cluster(workers, ps) as cluster,
        Processes(directory, warns) as processes,
    ):
        tasks = [f"{kind} {i}" for kind, found in cluster.items() for i in range(len(found))]
        for task in start or tasks or ["worker 0"]:
            is_service = task.startswith("ps") and not ps_runs_program
            own = service(cluster["ps"][int(task.split()[1])]) if is_service else command
            processes.start(task, own, variables | tf_config(cluster, task))
        processes.wait(seconds, statuses)
        results = {}
        for task in processes.started:
            path = directory / f"{task.replace(' ', '-')}.json"
            if path.exists():
                results[int(task.split()[1])] = json.loads(path.read_text())
            elif task.startswith("worker") and task not in statuses:
                processes.fail(f"{task} has written no result")
        logs = {task: processes.text(task) for task in processes.started}
        return JobResult(results, logs, processes.ended, cluster, directory)


class Jobs:
    """The jobs that the tests of a file share. Each runs once, when a test first asks for it.

    Args:
        program: Name of a file in `programs/`, for jobs that name no other.
        directories: Makes a directory for each job.
        jobs: The arguments of `run` for each job, by name.
        run: The function that runs a job.
    """

    def __init__(
        self,
        program: str,
        directories: pytest.TempPathFactory,
        jobs: Mapping[str, Mapping[str, Any]],
        run: Callable[..., Any] = run_job,
    ) -> None:
        defaults = {"program": program, "seconds": _SHARED_JOB_SECONDS}
        self._arguments = {name: {**defaults, **job} for name, job in jobs.items()}
        self._directories = directories
        self._run = run
        self._results: dict[str, Any] = {}
        self._failures: dict[str, BaseException] = {}

    def __getitem__(self, name: str) -> Any:
        """Returns the result of a job. A job that has failed fails all its tests."""
        if name in self._failures:
            raise self._failures[name]
        if name not in self._results:
            directory = self._directories.mktemp(name)
            try:
                # A file's first test may wait for several jobs, each of which has its `seconds`.
                with worker_slots.timeout_paused():
                    self._results[name] = self._run(directory=directory, **self._arguments[name])
            except (Exception, pytest.fail.Exception) as failure:
                self._failures[name] = failure
                raise
        return self._results[name]


def environment() -> dict[str, str]:
    """Returns the environment of a task, without what is its own."""
    return {k: v for k, v in os.environ.items() if k != "TF_CONFIG"} | _ENVIRONMENT


_servers: dict[bool, ForkServer] = {}
_server_lock = threading.Lock()


def fork_server(imports_package: bool = True) -> ForkServer:
    """Returns the process that starts the workers of all tests."""
    with _server_lock:
        if imports_package not in _servers:
            variables = environment()
            if not imports_package:
                # Its workers must agree with the tasks of their command that are not forked.
                del variables["TF_SYNCDIST_TEST_CHUNK_BYTES"]
            _servers[imports_package] = ForkServer(variables, imports_package)
            atexit.register(_servers[imports_package].close)
        return _servers[imports_package]


def forking_variables() -> dict[str, str]:
    """Returns the variables with which a command's processes fork instead of importing TensorFlow.

    They still import tf_syncdist themselves. See core_only/fork_on_import.py.
    """
    return _COLD_START | {
        "TF_SYNCDIST_TEST_FORK_SERVER": fork_server(imports_package=False).address,
        "OMP_NUM_THREADS": "1",
    }
