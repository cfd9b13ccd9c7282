"""Runs one job on new hosts, and turns them off and on as its scenario demands."""

import os
import pathlib
import subprocess
import sys
import time

from benchmarks.common import cpu_usage, credentials
from benchmarks.common.processes import ClusterFailedError
from benchmarks.hosts import namespaces
from benchmarks.long_jobs.job_files import Job
from benchmarks.long_jobs.scenarios import BATCH_SIZE
from benchmarks.time_to_accuracy.results import Row

TORCH_SYSTEMS = {"ddp", "torchrun", "reconfigure"}

_ROOT = pathlib.Path(__file__).resolve().parents[2]
_TIMEOUT_SECONDS, _POLL_SECONDS = 3600.0, 0.5
_LOG_TAIL_CHARACTERS = 4000
_ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "-1",
    "GLOO_SOCKET_IFNAME": namespaces.DEVICE,
    "OMP_NUM_THREADS": "1",
    "PYTHONHASHSEED": "0",
    "PYTHONUNBUFFERED": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    "TF_NUM_INTRAOP_THREADS": "1",
    # Otherwise, restarted workers may read their predecessors' addresses from torchrun's store.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}
# By default, torchrun waits 15 s for a lost host's heartbeat, and then 30 s for further hosts.
_RENDEZVOUS = "keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=1"


def measure(job: Job) -> Row:
    """Returns the accuracy, and the seconds until each step of host 0 and the saved model."""
    count = 1 if job.system == "plain" else len(job.scenario.batch_seconds)
    job.output("events").write_text("")
    with namespaces.Hosts(count, job.scenario.gbps) as hosts:
        before = cpu_usage.sample()
        began = _Cluster(job, hosts).run()
        usage = cpu_usage.between(before, cpu_usage.sample())
    saved = job.events("saved")[0]
    if saved["updates"] != job.scenario.steps:
        raise ClusterFailedError(f"{job} made {saved['updates']} of {job.scenario.steps} updates.")
    steps = [round(step["at"] - began, 3) for step in job.events("step") if step["host"] == 0]
    seconds = saved["at"] - began
    row = {"seconds": seconds, "accuracy": saved["accuracy"], **usage, "step_ends": steps}
    if job.scenario.pause_period:
        # An elastic job computes some examples twice after a loss.
        used = sum(step["examples"] for step in job.events("step"))
        row["used"] = min(used / (job.scenario.steps * BATCH_SIZE), 1.0)
    return row


class _Cluster:
    def __init__(self, job: Job, hosts: namespaces.Hosts) -> None:
        self._job, self._hosts = job, hosts
        self._environment = _ENVIRONMENT | credentials.create(hosts.addresses, job.output(""))
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def run(self) -> float:
        """Waits for the saved model, and returns the time of the command."""
        began = time.monotonic()
        for host in range(len(self._hosts.addresses)):
            self._start(host)
        for host, start, end in self._job.scenario.outages():
            if end > _TIMEOUT_SECONDS or self._is_saved_by(began + start):
                break
            del self._processes[host]
            self._hosts.kill(host)
            if self._is_saved_by(began + end):
                break
            self._hosts.reboot(host)
            self._start(host)
        if not self._is_saved_by(began + _TIMEOUT_SECONDS):
            raise self._failure(0, "timed out")
        return began

    def _is_saved_by(self, deadline: float) -> bool:
        while not self._job.events("saved"):
            for host, process in self._processes.items():
                if process.poll():
                    raise self._failure(host, "failed")
            if (remaining := deadline - time.monotonic()) <= 0:
                return False
            time.sleep(min(remaining, _POLL_SECONDS))
        return True

    def _start(self, host: int) -> None:
        job, command = self._job, [sys.executable]
        if job.system == "reconfigure":
            command += ["-m", f"{__package__}.reconfiguring_script"]
        elif job.system in TORCH_SYSTEMS:
            command += [*self._torchrun(host), "-m", f"{__package__}.torch_script"]
        else:
            command += ["-m", f"{__package__}.keras_script"]
        if not job.scenario.is_emulated:
            cores = sorted(os.sched_getaffinity(0))
            command = ["taskset", "-c", str(cores[host % len(cores)]), *command]
        self._processes[host] = self._hosts.start(
            host, [*command, *job.arguments(host)], self._log(host), self._environment, _ROOT
        )

    def _torchrun(self, host: int) -> list[str]:
        addresses, count = self._hosts.addresses, len(self._hosts.addresses)
        common = ["-m", "torch.distributed.run", f"--rdzv-endpoint={addresses[0]}:29400"]
        if self._job.system == "ddp":
            return [*common, f"--nnodes={count}", f"--node-rank={host}"]
        return [
            *common,
            f"--nnodes={count - 1}:{count}",
            f"--local-addr={addresses[host]}",
            "--max-restarts=100",
            "--rdzv-backend=c10d",
            f"--rdzv-conf={_RENDEZVOUS},is_host={int(host == 0)}",
        ]

    def _log(self, host: int) -> pathlib.Path:
        return self._job.output(f"host{host}.log")

    def _failure(self, host: int, event: str) -> ClusterFailedError:
        tail = self._log(host).read_text(errors="replace")[-_LOG_TAIL_CHARACTERS:]
        return ClusterFailedError(f"Host {host} {event} in {self._job}. Its log ends with:\n{tail}")
