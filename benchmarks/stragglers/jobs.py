"""Runs one job in new processes, which are forked from a server that has imported TensorFlow.

A reused process would let later systems profit from the tracing caches of the first one.
"""

import contextlib
import json
import multiprocessing
import os
import pathlib
import signal
import tempfile
import time
from collections.abc import Sequence
from multiprocessing import connection
from multiprocessing.process import BaseProcess

from benchmarks.common import cpu_usage, credentials, processes
from benchmarks.hosts import namespaces
from benchmarks.stragglers import worker
from benchmarks.stragglers.scenarios import SCENARIOS
from benchmarks.time_to_accuracy.results import Row

_EXIT_SECONDS, _SAMPLE_SECONDS = 30, 1
_LOG_TAIL_CHARACTERS = 4000


def run(job: worker.Job) -> Row:
    """Returns the job's learning curve, step ends and report, and the load after the first step."""
    scenario = SCENARIOS[job.scenario]
    count = 1 if job.system == "one_worker" else scenario.workers
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tensorflow", "keras"])
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark_")))
        if job.one_host or scenario.is_on_one_host:
            cluster = worker.Cluster(processes.free_addresses(count), [], {}, folder)
        else:
            hosts = stack.enter_context(namespaces.Hosts(count, scenario.gbps))
            cluster = _cluster_on(hosts, folder)
        barrier, workers = context.Barrier(count), []
        for index in range(count):
            cluster.log(index).touch()
            process = context.Process(target=worker.run, args=(job, cluster, index, barrier))
            process.start()
            stack.callback(_kill, process)
            workers.append(process)
        samples = _wait(job, cluster, workers)
        results = [json.loads(cluster.result(index).read_text()) for index in range(count)]
    # The job has a result as soon as its first worker has.
    curves, ends = ([result[key] for result in results] for key in ("curve", "step_ends"))
    (_, began, _), *points = (min(each) for each in zip(*curves, strict=False))
    curve = [(step, ended - began, accuracy) for step, ended, accuracy in points]
    step_ends = [round(min(each) - began, 4) for each in zip(*ends, strict=False)]
    first, last = _nearest(samples, points[0][1]), _nearest(samples, points[-1][1])
    return {**results[0], "curve": curve, "step_ends": step_ends, **cpu_usage.between(first, last)}


def _nearest(samples: Sequence[cpu_usage.Sample], at: float) -> cpu_usage.Sample:
    return min(samples, key=lambda sample: abs(sample.at - at))


def _cluster_on(hosts: namespaces.Hosts, folder: pathlib.Path) -> worker.Cluster:
    addresses = [f"{address}:{namespaces.PORTS['worker']}" for address in hosts.addresses]
    init_pids = [hosts.init_pid(host) for host in range(len(addresses))]
    environment = credentials.create(hosts.addresses, folder)
    environment["GLOO_SOCKET_IFNAME"] = namespaces.DEVICE
    return worker.Cluster(addresses, init_pids, environment, folder)


def _wait(
    job: worker.Job, cluster: worker.Cluster, workers: Sequence[BaseProcess]
) -> list[cpu_usage.Sample]:
    """Waits for the workers to exit, and returns samples of the machine's load until then."""
    samples = []
    deadline = time.monotonic() + worker.JOB_SECONDS + _EXIT_SECONDS
    while True:
        samples.append(cpu_usage.sample())
        running = [process for process in workers if process.is_alive()]
        for index, process in enumerate(workers):
            if process.exitcode or (process in running and time.monotonic() > deadline):
                tail = cluster.log(index).read_text()[-_LOG_TAIL_CHARACTERS:]
                raise processes.ClusterFailedError(f"Worker {index} failed in {job}:\n{tail}")
        if not running:
            return samples
        connection.wait([process.sentinel for process in running], _SAMPLE_SECONDS)


def _kill(process: BaseProcess) -> None:
    """Ends a worker and its process group."""
    process.kill()
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.join(_EXIT_SECONDS)
