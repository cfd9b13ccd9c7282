"""One system's processes on all hosts, and what they tell about their exchanges."""

from __future__ import annotations

import contextlib
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from benchmarks.common.processes import ClusterFailedError
from benchmarks.hosts import cases, namespaces
from benchmarks.hosts.cases import Case, Exchange, Loss, Recovery, Row
from tf_syncdist.cluster.remote import certificates

SYSTEMS = ("ours", "ours-ps", "ours-tls", "ring", "gloo")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
# Connections begin slowly, and functions are traced.
_WARMUP_ROUNDS = 2
_POLL_SECONDS = 0.01
# Length of each pause of a throttled process.
_HELD_SECONDS = 0.09
_LOG_TAIL_LINES = 30
_ENVIRONMENT = {
    "TF_CPP_MIN_LOG_LEVEL": "2",
    "CUDA_VISIBLE_DEVICES": "-1",
    "GLOO_SOCKET_IFNAME": namespaces.DEVICE,
}


def measure(
    case: Case, system: str, steps: int, timeout_seconds: float, watched_seconds: float
) -> Row:
    """Lets a system do what a case says.

    Args:
        case: What.
        system: One of `SYSTEMS`.
        steps: How many exchanges of each worker are measured.
        timeout_seconds: How long the job may take until then.
        watched_seconds: How long the others may take to go on, or to end, without a host, or to be
            quick again without its bandwidth.

    Raises:
        ClusterFailedError: If a process ends before its time, or time is over.
    """
    with (
        tempfile.TemporaryDirectory(prefix="benchmark_") as directory,
        namespaces.Hosts(case.hosts, case.gbps) as hosts,
    ):
        if case.begins_thin:
            hosts.limit(case.slow_host, case.gbps / cases.SLOWNESS)
        most_seconds = timeout_seconds + watched_seconds
        job = _Job(case, system, hosts, pathlib.Path(directory), timeout_seconds, most_seconds)
        job.wait_for(_WARMUP_ROUNDS)
        with job.held_up():
            job.wait_for(_WARMUP_ROUNDS + steps)
        seconds = job.seconds(_WARMUP_ROUNDS, steps)
        outcome: Loss | Recovery | None = None
        # In the middle of an exchange.
        if case.lost_host is not None:
            time.sleep(statistics.median(seconds) / 2)
            outcome = job.lose(case.lost_host, watched_seconds)
        elif case.is_thinned:
            time.sleep(statistics.median(seconds) / 2)
            hosts.limit(case.slow_host, case.gbps / cases.SLOWNESS)
            outcome, seconds = job.recover(seconds, watched_seconds)
        return cases.row(case, system, seconds, outcome)


class _Job:
    """Workers on every host, and a service, too, where the system has `ps` tasks."""

    def __init__(
        self,
        case: Case,
        system: str,
        hosts: namespaces.Hosts,
        directory: pathlib.Path,
        timeout_seconds: float,
        most_seconds: float,
    ) -> None:
        self._case = case
        self._hosts = hosts
        self._directory = directory
        self._deadline = time.monotonic() + timeout_seconds
        self._workers: dict[int, subprocess.Popen[bytes]] = {}
        self._services: dict[int, subprocess.Popen[bytes]] = {}
        self._credentials = _credentials(hosts, directory) if system == "ours-tls" else {}
        has_ps = system == "ours-ps"
        for host, address in enumerate(hosts.addresses if has_ps else ()):
            port = namespaces.PORTS["ps"]
            command = ["tf_syncdist.aggregator", f"--host={address}", f"--port={port}"]
            command += ["--insecure", "--quiet", f"--max_seconds={most_seconds}"]
            config = hosts.tf_config(host, "ps", has_ps, case.workers_each)
            self._services[host] = self._start(host, command, "ps", host, config)
        for worker in range(case.hosts * case.workers_each):
            command = [
                *_worker(system, case),
                f"--megabytes={case.megabytes}",
                f"--give_up_at={time.time() + most_seconds}",
                f"--progress_file={self._progress_file(worker)}",
            ]
            config = hosts.tf_config(worker, has_ps=has_ps, workers=case.workers_each)
            host = worker // case.workers_each
            self._workers[worker] = self._start(host, command, "worker", worker, config)

    def _start(
        self, host: int, command: Sequence[str], task: str, index: int, config: str
    ) -> subprocess.Popen[bytes]:
        environment = _ENVIRONMENT | self._credentials | {"TF_CONFIG": config}
        command = [sys.executable, "-m", *command]
        return self._hosts.start(host, command, self._log_file(task, index), environment, _ROOT)

    @contextlib.contextmanager
    def held_up(self) -> Iterator[None]:
        """Holds up what the case says: a worker, or all of its host."""
        host = self._case.slow_host
        if self._case.name not in ("late", "busy"):
            yield
            return
        is_late = self._case.name == "late"
        pids = [self._workers[host].pid] if is_late else self._hosts.pids(host)
        over = threading.Event()
        thread = threading.Thread(target=_hold_up, args=(pids, over))
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()

    def wait_for(self, rounds: int) -> None:
        """Returns when all workers, but that of a slow host, have done so many exchanges."""
        while not all(len(exchanges) >= rounds for exchanges in self._exchanges().values()):
            for task, processes in (("ps", self._services), ("worker", self._workers)):
                for host, process in processes.items():
                    if process.poll() is not None:
                        self._fail(f"{task} {host} ended with status {process.poll()}", task, host)
            if time.monotonic() > self._deadline:
                host = min(self._exchanges().items(), key=lambda item: len(item[1]))[0]
                self._fail("time was over; raise --timeout_seconds", "worker", host)
            time.sleep(_POLL_SECONDS)

    def seconds(self, begin: int, count: int) -> list[float]:
        """Returns how long so many exchanges took the last worker, from number `begin`."""
        wanted = slice(begin - 1, begin + count)
        workers = self._exchanges().values()
        seconds = [cases.exchange_seconds(self._case, exchanges[wanted]) for exchanges in workers]
        return [max(each) for each in zip(*seconds, strict=True)]

    def lose(self, lost: int, most_seconds: float) -> Loss:
        """Kills a host permanently and returns the outcome for the other workers."""
        lost_at = time.time()
        self._hosts.kill(lost)
        left = {host: process for host, process in self._workers.items() if host != lost}
        while True:
            ended = [host for host, process in left.items() if process.poll() is not None]
            exchanges = [e for host, e in self._exchanges().items() if host != lost]
            next_round = cases.next_round_seconds(exchanges, lost_at)
            waited = time.time() - lost_at
            if next_round is not None or len(ended) == len(left) or waited > most_seconds:
                return Loss(
                    next_round_seconds=next_round,
                    ended_seconds=waited if len(ended) == len(left) else None,
                    last_words=self._last_words(ended[0]) if ended else None,
                    waited_seconds=waited,
                )
            time.sleep(_POLL_SECONDS)

    def recover(
        self, before: Sequence[float], most_seconds: float
    ) -> tuple[Recovery, Sequence[float]]:
        """Waits until exchanges are as quick as before a link became thin, which it has just done.

        Args:
            before: How long some took before.
            most_seconds: How long to wait.

        Returns:
            The outcome, and the duration of the final all-reduces.
        """
        thinned_at, usual = time.time(), statistics.median(before)
        found = None
        while found is None and time.time() - thinned_at < most_seconds:
            time.sleep(_POLL_SECONDS)
            workers = list(self._exchanges().values())
            found = cases.quick_again(workers, thinned_at, usual, len(before))
        waited = time.time() - thinned_at
        if found is None:
            last = min((w[-len(before) - 1 :] for w in workers), key=lambda w: w[-1].ended_at)
            return Recovery(None, waited), cases.exchange_seconds(self._case, last)
        return Recovery(found[0], waited), found[1]

    def _exchanges(self) -> dict[int, list[Exchange]]:
        """Returns what all hosts but a slow one have done so far."""
        found = {}
        for host in self._workers:
            if host != self._case.slow_host:
                file = self._progress_file(host)
                # The last line may not be complete.
                *lines, _ = file.read_text().split("\n") if file.exists() else [""]
                found[host] = [Exchange(*map(float, line.split())) for line in lines]
        return found

    def _fail(self, why: str, task: str, host: int) -> NoReturn:
        raise ClusterFailedError(
            f"Expected all hosts to exchange gradients, but {why}. Log of {task} {host}:\n"
            f"{self._log_tail(task, host, _LOG_TAIL_LINES)}"
        )

    def _progress_file(self, host: int) -> pathlib.Path:
        return self._directory / f"worker_{host}.progress"

    def _log_file(self, task: str, host: int) -> pathlib.Path:
        return self._directory / f"{task}_{host}.log"

    def _log_tail(self, task: str, host: int, lines: int) -> str:
        text = self._log_file(task, host).read_text(errors="replace")
        return "\n".join(text.splitlines()[-lines:])

    def _last_words(self, host: int) -> str:
        """Returns the last error that a worker has printed, or else its last line."""
        lines = self._log_file("worker", host).read_text(errors="replace").splitlines() or [""]
        return next((line for line in reversed(lines) if "Error:" in line), lines[-1])


def _credentials(hosts: namespaces.Hosts, directory: pathlib.Path) -> dict[str, str]:
    """Writes a job's TLS files; returns the environment variables for them and for a token."""
    environment = {"TF_SYNCDIST_TOKEN": certificates.token()}
    for variable, content in certificates.make(hosts.addresses).items():
        path = directory / variable
        path.write_bytes(content)
        environment[variable] = str(path)
    return environment


def _hold_up(pids: Sequence[int], over: threading.Event) -> None:
    """Lets processes run for a part of the time only, as on a busy machine."""
    while not over.wait(_HELD_SECONDS / (cases.SLOWNESS - 1)):
        for number, seconds in ((signal.SIGSTOP, _HELD_SECONDS), (signal.SIGCONT, 0.0)):
            for pid in pids:
                # It may have ended.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            time.sleep(seconds)


def _worker(system: str, case: Case) -> list[str]:
    """Returns the module of a system's workers, and the flags that it needs for a case."""
    if system == "gloo":
        return ["benchmarks.hosts.gloo"]
    if system == "ring":
        return ["benchmarks.hosts.strategies", "--system=mwms"]
    backup_workers = int(case.slow_host is not None)
    return [
        "benchmarks.hosts.strategies",
        "--system=ours",
        "--transport=auto",
        f"--backup_workers={backup_workers}",
        f"--may_miss={backup_workers or int(case.lost_host is not None)}",
    ]
