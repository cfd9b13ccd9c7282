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

from benchmarks.common import credentials, processes
from benchmarks.hosts import namespaces
from benchmarks.stragglers import worker
from benchmarks.stragglers.scenarios import SCENARIOS, Curve

_EXIT_SECONDS = 30
_LOG_TAIL_CHARACTERS = 4000


def run(job: worker.Job) -> Curve:
    """Returns the job's learning curve."""
    scenario = SCENARIOS[job.scenario]
    count = 1 if job.system == "one_worker" else scenario.workers
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tensorflow", "keras"])
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark_")))
        if job.one_host:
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
        _wait(job, cluster, workers)
        curves = [json.loads(cluster.result(index).read_text()) for index in range(count)]
    # The job has a result as soon as its first worker has.
    (_, began, _), *points = (min(each) for each in zip(*curves, strict=False))
    return [(step, ended - began, accuracy) for step, ended, accuracy in points]


def _cluster_on(hosts: namespaces.Hosts, folder: pathlib.Path) -> worker.Cluster:
    addresses = [f"{address}:{namespaces.PORTS['worker']}" for address in hosts.addresses]
    init_pids = [hosts.init_pid(host) for host in range(len(addresses))]
    environment = credentials.create(hosts.addresses, folder)
    environment["GLOO_SOCKET_IFNAME"] = namespaces.DEVICE
    return worker.Cluster(addresses, init_pids, environment, folder)


def _wait(job: worker.Job, cluster: worker.Cluster, workers: Sequence[BaseProcess]) -> None:
    deadline = time.monotonic() + worker.JOB_SECONDS + _EXIT_SECONDS
    while True:
        running = [process for process in workers if process.is_alive()]
        for index, process in enumerate(workers):
            if process.exitcode or (process in running and time.monotonic() > deadline):
                tail = cluster.log(index).read_text()[-_LOG_TAIL_CHARACTERS:]
                raise processes.ClusterFailedError(f"Worker {index} failed in {job}:\n{tail}")
        if not running:
            return
        connection.wait([process.sentinel for process in running], deadline - time.monotonic())


def _kill(process: BaseProcess) -> None:
    """Ends a worker and its process group."""
    process.kill()
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.join(_EXIT_SECONDS)
