"""Runs one job. Its workers are forked from a server that has imported the frameworks once."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import pathlib
import pickle
import signal
import tempfile
import time
from collections.abc import MutableSequence, Sequence
from multiprocessing import connection, forkserver
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Barrier

from benchmarks.common import processes
from benchmarks.hosts import entering, namespaces
from benchmarks.time_to_accuracy import worker

_CONTEXT = multiprocessing.get_context("forkserver")
_MTU = 1500
_FRAME_BYTES, _PAYLOAD_BYTES = _MTU + 14, _MTU - 52
# With a larger token bucket, much of a compressed gradient would cross an idle link at no cost.
_BURST_BYTES = 2 * _FRAME_BYTES + 100
_START_SECONDS, _MAX_STEP_SECONDS = 240, 2
_LOG_TAIL_CHARACTERS = 3000


def start_server(with_torch: bool) -> None:
    """Starts the fork server. Call this before importing TensorFlow."""
    os.environ.update(
        TF_ENABLE_ONEDNN_OPTS="1",
        CUDA_VISIBLE_DEVICES="-1",
        KERAS_BACKEND="tensorflow",
        OPENBLAS_NUM_THREADS="1",
        OMP_NUM_THREADS="1",
    )
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "2")
    modules = ["torch_trainer"] * with_torch + ["keras_trainer", "jobs"]
    _CONTEXT.set_forkserver_preload([f"{__package__}.{module}" for module in modules])
    forkserver.ensure_running()


def run(work: Sequence[worker.Assignment], gbps: float | None) -> list[worker.Measurement]:
    """Runs one worker per assignment.

    Args:
        work: The assignments.
        gbps: TCP payload rate of the links, or 0 for no limit. Each worker has its own network
            namespace and core. With `None`, workers share loopback and all cores instead.

    Raises:
        ClusterFailedError: If a worker fails or the job times out.
    """
    count = len(work)
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if gbps is None:
            addresses, init_pids = processes.free_addresses(count), [0] * count
        else:
            hosts = stack.enter_context(namespaces.Hosts(count, mtu=_MTU))
            for host in range(count):
                hosts.limit(host, gbps * _FRAME_BYTES / _PAYLOAD_BYTES, _BURST_BYTES)
            addresses = [f"{address}:{namespaces.PORTS['worker']}" for address in hosts.addresses]
            init_pids = [hosts.init_pid(host) for host in range(count)]
        shared = (addresses, directory, _CONTEXT.Barrier(count), _CONTEXT.RawArray("q", count))
        children = [
            _CONTEXT.Process(target=_worker_main, args=(work[i], i, init_pids[i], *shared))
            for i in range(count)
        ]
        for child in children:
            child.start()
            stack.callback(_kill, child)
        _wait(children, directory, _timeout_seconds(work[0]))
        return [pickle.loads((directory / f"{i}.pickle").read_bytes()) for i in range(count)]


def _timeout_seconds(work: worker.Assignment) -> int:
    return _START_SECONDS + _MAX_STEP_SECONDS * len(work.learning_rates)


def _wait(children: Sequence[BaseProcess], directory: pathlib.Path, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    running = dict(enumerate(children))
    while running:
        exited = connection.wait(
            [c.sentinel for c in running.values()], deadline - time.monotonic()
        )
        for index, child in list(running.items()):
            code = child.exitcode
            if code == 0:
                del running[index]
            elif code or not exited:
                event = f"exited with code {code}" if code else "timed out"
                log = directory / f"{index}.log"
                text = log.read_text(errors="replace") if log.exists() else ""
                raise processes.ClusterFailedError(
                    f"Worker {index} {event}. Its log:\n{text[-_LOG_TAIL_CHARACTERS:]}"
                )


def _kill(child: BaseProcess) -> None:
    """Kills a worker and its process group."""
    assert child.pid is not None
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.kill()
    child.join(10)


def _worker_main(
    work: worker.Assignment,
    index: int,
    init_pid: int,
    addresses: list[str],
    directory: pathlib.Path,
    barrier: Barrier,
    counts: MutableSequence[int],
) -> None:
    os.setsid()
    if init_pid:
        entering.fork_into(init_pid)
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[index % len(cores)]})
    # Ends a hung worker even if the benchmark itself was killed.
    signal.alarm(2 * _timeout_seconds(work))
    with (directory / f"{index}.log").open("wb") as log:
        for descriptor in (1, 2):
            os.dup2(log.fileno(), descriptor)
    # A full collection of the frameworks' objects would stall a timed step.
    gc.freeze()
    pacer = worker.Pacer()
    trainer: worker.Trainer
    if work.system.framework == "torch":
        from benchmarks.time_to_accuracy.torch_trainer import TorchTrainer

        trainer = TorchTrainer(work, index, addresses)
    else:
        from benchmarks.time_to_accuracy.keras_trainer import KerasTrainer

        trainer = KerasTrainer(work, index, addresses, pacer)
    measurement = worker.train(trainer, pacer, work, index, barrier, counts)
    (directory / f"{index}.pickle").write_bytes(pickle.dumps(measurement))
    trainer.close()
