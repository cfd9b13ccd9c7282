"""Measures the CPU time that one host of a large job spends on a step, and when it is idle.

A whole job of 100 hosts does not fit one small machine, so two parts of it run in turn, with the
slices of the whole job: all workers with two of the shards, and all shards with a few workers.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pathlib
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist import cutoff
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.cluster.job_secrets import job_token
from tf_syncdist.cluster.remote import certificates
from tf_syncdist.control.shard_config import MAX_SHARDS
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec, plan_evenly
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.transport.wire.malloc import keep_freed_memory

_FORK = multiprocessing.get_context("fork")
# Not the workers' source address, so that connections are tuned as between hosts.
_HOST = "127.0.0.2"
_LAYERS = 50
_FEW_SHARDS, _FEW_WORKERS = 2, 4
_WARM_UP_STEPS, _STEPS, _IDLE_SECONDS = 2, 5, 4.0
# The ratio of all workers to backup workers, as in Chen et al.'s 96 + 4.
_WORKERS_PER_BACKUP = 25


class Setup(NamedTuple):
    machines: int
    megabytes: list[float]
    uses_tls: bool
    timeout_seconds: float


def measure(setup: Setup, folder: pathlib.Path) -> dict[str, Any]:
    """Returns CPU milliseconds per step for each size, and per idle second, for each role."""
    if setup.uses_tls:
        os.environ["TF_SYNCDIST_TOKEN"] = job_token()
        for name, content in certificates.make([_HOST]).items():
            (folder / name).write_bytes(content)
            os.environ[name] = str(folder / name)
    of_shards = _run_part(setup, setup.machines, _FEW_SHARDS)
    num_workers = min(setup.machines, _FEW_WORKERS)
    of_workers = _run_part(setup, num_workers, min(setup.machines, MAX_SHARDS))
    figures = {
        phase: {
            "coordinator_ms": round(of_shards[phase][0], 1),
            "aggregator_ms": round(of_shards[phase][1], 1),
            "worker_ms": round(np.median(of_workers[phase][-num_workers:]), 1),
        }
        for phase in of_shards
    }
    return {"machines": setup.machines, "tls": setup.uses_tls, **figures}


def _run_part(setup: Setup, num_workers: int, num_shards: int) -> dict[str, np.ndarray]:
    """Returns for each phase the CPU milliseconds of all aggregators, then of all workers."""
    with contextlib.closing(_Processes(setup.timeout_seconds)) as processes:
        addresses = tuple(processes.start(_aggregate) for _ in range(num_shards))
        policy = cutoff.BackupWorkers(max(1, num_workers // _WORKERS_PER_BACKUP))
        config = SessionConfig(
            addresses,
            worker=0,
            num_workers=num_workers,
            cutoff=serialize(policy),
            transport="tcp",
            credentials=Credentials.from_environment(),
        )
        for worker in range(num_workers):
            processes.start(_work, config._replace(worker=worker))
        steps = {}
        for megabytes in setup.megabytes:
            plan = _plan(megabytes, setup.machines, num_shards)
            processes.run(plan, _WARM_UP_STEPS)
            steps[f"{megabytes:g} MB"] = processes.run(plan, _STEPS)
        idle_ms, idle_seconds = processes.run(None, 0, _IDLE_SECONDS)
    # Steps take long on shared cores, so they include more heartbeats than on real hosts.
    idle = idle_ms / idle_seconds
    return {"idle second": idle} | {
        phase: (cpu_ms - idle * seconds) / _STEPS for phase, (cpu_ms, seconds) in steps.items()
    }


def _plan(megabytes: float, machines: int, num_shards: int) -> ExchangePlan:
    """Returns the whole job's plan for equal layers, with the slices of the first shards only."""
    layer = TensorSpec("float32", (int(megabytes * 1e6 / 4 / _LAYERS),))
    plan = plan_evenly([layer] * _LAYERS, min(machines, MAX_SHARDS))
    buckets = tuple(
        bucket._replace(slices=tuple(part for part in bucket.slices if part.shard < num_shards))
        for bucket in plan.buckets
    )
    return plan._replace(buckets=buckets)


class _Processes:
    """Child processes that answer each command `(plan, steps)` with their CPU time so far."""

    def __init__(self, timeout_seconds: float) -> None:
        self._timeout_seconds = timeout_seconds
        self._children: list[multiprocessing.process.BaseProcess] = []
        self._pipes: list[Connection] = []

    def start(self, main: Callable[..., None], *arguments: object) -> Any:
        """Starts a process, and returns its first message."""
        ours, theirs = _FORK.Pipe()
        self._pipes.append(ours)

        def run() -> None:
            # A child then sees the end of its pipe if the parent is killed.
            for pipe in self._pipes:
                pipe.close()
            main(theirs, *arguments)

        self._children.append(_FORK.Process(target=run, daemon=True))
        self._children[-1].start()
        theirs.close()
        return self._receive(ours)

    def run(
        self, plan: ExchangePlan | None, steps: int, pause: float = 0.0
    ) -> tuple[np.ndarray, float]:
        """Returns each process' CPU milliseconds, and the seconds that have passed."""
        began, before = time.monotonic(), self._command(None, 0)
        self._command(plan, steps)
        time.sleep(pause)
        return 1000 * (self._command(None, 0) - before), time.monotonic() - began

    def close(self) -> None:
        for child in reversed(self._children):
            child.kill()
        for child in self._children:
            child.join(self._timeout_seconds)

    def _command(self, plan: ExchangePlan | None, steps: int) -> np.ndarray:
        for pipe in self._pipes:
            pipe.send((plan, steps))
        return np.array([self._receive(pipe) for pipe in self._pipes])

    def _receive(self, pipe: Connection) -> Any:
        if not pipe.poll(self._timeout_seconds):
            raise RuntimeError(
                f"A process did not answer within {self._timeout_seconds:g} s. Raise "
                "--timeout_seconds, or lower --machines."
            )
        return pipe.recv()


def _aggregate(pipe: Connection) -> None:
    keep_freed_memory(one_arena=True)
    with AggregatorServer(_HOST, credentials=Credentials.from_environment()) as server:
        pipe.send(f"{_HOST}:{server.port}")
        while pipe.recv():
            pipe.send(time.process_time())


def _work(pipe: Connection, config: SessionConfig) -> None:
    with contextlib.closing(Session(config, lambda notice: None)) as session:
        pipe.send(None)
        session.wait_started()
        while True:
            plan, steps = pipe.recv()
            if steps:
                _do_steps(session, plan, steps)
            pipe.send(time.process_time())


def _do_steps(session: Session, plan: ExchangePlan, count: int) -> None:
    gradients = [np.ones(plan.specs[0].shape, "f4")] * _LAYERS
    results = [np.empty_like(gradient) for gradient in gradients]
    for _ in range(count):
        step = session.exchanges.finished
        session.expect(step, 0, plan, results)
        session.send(step, 0, plan, gradients)
        counts = session.receive(step, 0, plan, results)
        assert counts is not None
        used, total = counts
        outcome = pb.CONTRIBUTED if used == total else pb.LATE
        session.finish(pb.StepFinished(step=step, all_reduces=1, outcome=outcome))
