"""Runs trials on network namespaces with the launcher's TLS, and suspends their hosts."""

import contextlib
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common import credentials
from benchmarks.common.processes import ClusterFailedError
from benchmarks.hosts import namespaces
from benchmarks.stragglers.hosts.trials import BATCH_SIZE, WORKERS, Pause, Trial, pauses
from benchmarks.time_to_accuracy.results import Row
from tf_syncdist.cluster.service_process import program

_ROOT = Path(__file__).resolve().parents[3]
_WAIT_SECONDS = 300.0
_PS_HOST = WORKERS


class Durations(NamedTuple):
    """The phases of a trial, in seconds.

    Attributes:
        healthy: Measured before any host pauses.
        settling: Not measured; the time in which a job excludes a throttled aggregator.
        paused: Measured while hosts pause.
    """

    healthy: float
    settling: float
    paused: float

    def of(self, trial: Trial) -> Durations:
        """Shortens the phases that a trial does not need in full."""
        if trial.scenario != "throttled_host":
            return self._replace(settling=0.0)
        settling = 0.0 if trial.system in ("ps", "ddp") else self.settling
        # Periodic pauses average out sooner than random ones.
        return Durations(self.healthy, settling, self.paused / 3)


def measure(trials: Sequence[Trial], durations: Durations) -> Iterator[tuple[Trial, Row]]:
    """Runs the trials in turn, and yields each one's result."""
    with (
        tempfile.TemporaryDirectory(prefix="benchmark_") as directory,
        namespaces.Hosts(WORKERS + 1) as hosts,
    ):
        cluster = _Cluster(hosts, Path(directory), trials)
        for trial in trials:
            yield trial, cluster.run(trial, durations.of(trial))


def batches_per_second(progress: Sequence[np.ndarray], start: float, end: float) -> float:
    """Returns the throughput in a period, from each worker's rows of (time, used examples)."""
    examples = sum(np.diff(np.interp([start, end], *rows.T))[0] for rows in progress)
    return float(examples) / BATCH_SIZE / (end - start)


class _Cluster:
    def __init__(self, hosts: namespaces.Hosts, directory: Path, trials: Sequence[Trial]) -> None:
        self._hosts, self._directory = hosts, directory
        self._environment = {
            **credentials.create(hosts.addresses, directory),
            "GLOO_SOCKET_IFNAME": namespaces.DEVICE,
            "CUDA_VISIBLE_DEVICES": "-1",
            "TF_CPP_MIN_LOG_LEVEL": "2",
            "TF_NUM_INTRAOP_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
        }
        command = [sys.executable, "-m", f"{__package__}.worker", str(directory)]
        self._workers = [
            self._start(host, [*command, str(host), json.dumps(trials)]) for host in range(WORKERS)
        ]

    def run(self, trial: Trial, durations: Durations) -> Row:
        logged = len(self._log(0).read_text())
        with self._job(trial):
            began = time.monotonic()
            time.sleep(durations.healthy)
            paused, seconds = time.monotonic(), durations.settling + durations.paused
            self._suspend(pauses(trial.scenario, trial.seed, seconds), paused)
            time.sleep(max(0.0, paused + seconds - time.monotonic()))
        files = [trial.file(self._directory, f"progress{index}") for index in range(WORKERS)]
        progress = [np.array(json.loads(file.read_text())) for file in files]
        return {
            "healthy": batches_per_second(progress, began, paused),
            "paused": batches_per_second(progress, paused + durations.settling, paused + seconds),
            "log": self._log(0).read_text()[logged:],
        }

    @contextlib.contextmanager
    def _job(self, trial: Trial) -> Iterator[None]:
        """Keeps a job training during the block, which starts after the warm-up steps."""
        addresses, ports, ps = self._hosts.addresses, namespaces.PORTS, None
        cluster = {"worker": [f"{address}:{ports['worker']}" for address in addresses[:WORKERS]]}
        if trial.system == "ps":
            cluster["ps"] = [f"{addresses[_PS_HOST]}:{ports['ps']}"]
            flags = [f"--host={addresses[_PS_HOST]}", f"--port={ports['ps']}"]
            ps = self._start(_PS_HOST, [*program("tf_syncdist.aggregator"), *flags])
        trial.file(self._directory, "cluster").write_text(json.dumps(cluster))
        trial.file(self._directory, "start").touch()
        self._wait_for_workers(trial, "ready")
        yield
        trial.file(self._directory, "stop").touch()
        self._wait_for_workers(trial, "done")
        if ps is not None:
            self._hosts.kill(_PS_HOST)
            self._hosts.reboot(_PS_HOST)

    def _suspend(self, schedule: Sequence[Pause], began: float) -> None:
        events = [(pause.start, pause.host, signal.SIGSTOP) for pause in schedule]
        events += [(pause.end, pause.host, signal.SIGCONT) for pause in schedule]
        pids: dict[int, list[int]] = {}
        for seconds, host, signum in sorted(events):
            if signum == signal.SIGSTOP:
                # Listed ahead of time, so that the listing does not shorten the pause.
                pids[host] = self._hosts.pids(host)
            time.sleep(max(0.0, began + seconds - time.monotonic()))
            namespaces.send_signal(pids[host], signum)

    def _wait_for_workers(self, trial: Trial, state: str) -> None:
        deadline = time.monotonic() + _WAIT_SECONDS
        for index in range(WORKERS):
            while not trial.file(self._directory, f"{state}{index}").exists():
                failed = [host for host, worker in enumerate(self._workers) if worker.poll()]
                if failed or time.monotonic() > deadline:
                    host, event = (failed[0], "failed") if failed else (index, "timed out")
                    log = self._log(host).read_text()[-4000:]
                    raise ClusterFailedError(f"Worker {host} {event} in {trial}:\n{log}")
                time.sleep(0.02)

    def _start(self, host: int, command: Sequence[str]) -> subprocess.Popen[bytes]:
        return self._hosts.start(host, command, self._log(host), self._environment, _ROOT)

    def _log(self, host: int) -> Path:
        return self._directory / f"host{host}.log"
