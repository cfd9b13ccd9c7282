"""Measures how much a slow link lengthens a step of `fit`, with real layers, beside PyTorch DDP.

    python -m benchmarks.overlap --json_out=overlap.json

Two hosts are network namespaces with one core each, so it needs root. In each of its turns, a
system first trains on the unlimited link. The link is then limited so that the transfer of the
gradients takes a multiple (--ratios) of that system's step time. The slowdown is the step time on
the limited link divided by that on the unlimited one; a row has the medians over the turns. Perfect
overlap gives max(1, ratio), and no overlap gives 1 + ratio. The default adapts its schedule to the
link, so its unlimited steps are those of a second job, which never sees a limit.

A system is `ddp`, which runs the same Keras layers on PyTorch with DDP's default buckets, or `ours`
with any of these suffixes:

    +xla                jit_compile=True
    +fifo, +priority    FifoPropagation(), PriorityPropagation()
    +serial             FifoPropagation(overlap=False), with which XLA compiles a single segment
    +clipnorm, +scaled  global_clipnorm, loss scaling
    +unknown            input of unknown length
    +checkout           the version of tf_syncdist in --checkout
"""

import contextlib
import itertools
import json
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

from absl import app, flags

from benchmarks.common import quick
from benchmarks.common.turns import TurnProcess
from benchmarks.hosts import namespaces
from benchmarks.overlap import table

_MODELS = flags.DEFINE_list("models", "vgg,transformer,mobilenet,resnet50", "Also: mlp.")
_SYSTEMS = flags.DEFINE_list("systems", "ours,ours+xla,ddp", "See above.")
_RATIOS = flags.DEFINE_list("ratios", "0.3,0.85,3", "Transfer times, in unlimited steps.")
_TURNS = flags.DEFINE_integer("turns", 3, "Turns of each system.", lower_bound=1)
_STEPS = flags.DEFINE_integer("steps", 4, "Timed steps for each bandwidth.", lower_bound=1)
_CHECKOUT = flags.DEFINE_string("checkout", "", "Another checkout, for `ours+checkout`.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 3600, "Deadline for one model.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_SUFFIXES = {"xla", "fifo", "serial", "priority", "clipnorm", "scaled", "unknown", "checkout"}


class _Job:
    """The two workers of one system."""

    def __init__(self, workers: Sequence[TurnProcess], hosts: namespaces.Hosts) -> None:
        self._workers, self._hosts = workers, hosts
        self.megabytes = 0.0

    def step_seconds(self, transfer_seconds: float = 0.0) -> float:
        """Times steps on a link that needs `transfer_seconds` for the gradients; 0 is no limit."""
        gbps = transfer_seconds and self.megabytes * 8e-3 / transfer_seconds
        for host in range(len(self._workers)):
            self._hosts.limit(host, gbps)
        for worker in self._workers:
            worker.send("train")
        deadline = time.monotonic() + _TIMEOUT_SECONDS.value
        answers = [worker.receive(deadline) for worker in self._workers]
        self.megabytes = answers[0]["megabytes"]
        return statistics.mean(answer["seconds"] for answer in answers)


def _start(
    stack: contextlib.ExitStack, hosts: namespaces.Hosts, model: str, system: str, port: int
) -> _Job:
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark_")))
    cluster = {"worker": [f"{address}:{port}" for address in hosts.addresses]}
    arguments = [f"--model={model}", f"--system={system}", f"--steps={_STEPS.value}"]
    arguments.append(f"--checkout={pathlib.Path(_CHECKOUT.value).resolve()}")
    workers = []
    for index in range(2):
        config = {"cluster": cluster, "task": {"type": "worker", "index": index}}
        worker = TurnProcess(
            f"{system} worker {index}",
            "benchmarks.overlap.worker",
            [*arguments, f"--namespace={hosts.file_of(index)}"],
            directory,
            time.time() + _TIMEOUT_SECONDS.value,
            {"TF_CONFIG": json.dumps(config)},
        )
        stack.callback(worker.kill)
        workers.append(worker)
    return _Job(workers, hosts)


def _adapts(system: str) -> bool:
    return not {"ddp", "fifo", "serial", "priority"} & set(system.split("+"))


def _measure(model: str) -> list[dict[str, Any]]:
    unlimited: dict[str, list[float]] = {system: [] for system in _SYSTEMS.value}
    slowdowns = {system: {ratio: [] for ratio in _RATIOS.value} for system in _SYSTEMS.value}
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(namespaces.Hosts(2))
        ports, jobs, references = itertools.count(5000, 100), {}, {}
        for system in _SYSTEMS.value:
            print(f"{model}: starting {system} ...", file=sys.stderr, flush=True)
            references[system] = jobs[system] = _start(stack, hosts, model, system, next(ports))
            # This turn traces and compiles.
            references[system].step_seconds()
            if _RATIOS.value and _adapts(system):
                jobs[system] = _start(stack, hosts, model, system, next(ports))
                jobs[system].step_seconds(jobs[system].step_seconds())
        for turn in range(_TURNS.value):
            print(f"{model}: turn {turn + 1} ...", file=sys.stderr, flush=True)
            for system, job in jobs.items():
                unlimited[system].append(seconds := references[system].step_seconds())
                for ratio, found in slowdowns[system].items():
                    found.append(job.step_seconds(float(ratio) * seconds) / seconds)
    return [
        {
            "benchmark": "overlap",
            "model": model,
            "system": system,
            "megabytes": job.megabytes,
            "seconds": statistics.median(unlimited[system]),
            "slowdowns": {r: statistics.median(found) for r, found in slowdowns[system].items()},
            "seconds_by_turn": unlimited[system],
            "slowdowns_by_turn": slowdowns[system],
        }
        for system, job in jobs.items()
    ]


def _check_flags() -> None:
    if unknown := set(_MODELS.value) - table.MODELS.keys():
        raise app.UsageError(f"--models must be among {[*table.MODELS]}. Received: {unknown}.")
    for system in _SYSTEMS.value:
        base, *suffixes = system.split("+")
        if system != "ddp" and (base != "ours" or not _SUFFIXES.issuperset(suffixes)):
            raise app.UsageError(f"--help lists the values of --systems. Received: {system}.")
        if "checkout" in suffixes and not _CHECKOUT.value:
            raise app.UsageError(f"{system} needs --checkout.")


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags. Received: {argv[1:]}. Remove them.")
    quick.shrink(models=["mlp"], systems=["ours"], ratios=["0.85"], turns=1, steps=1)
    _check_flags()
    if reason := namespaces.why_not():
        sys.exit(f"This benchmark needs network namespaces, but {reason}.")
    rows: list[dict[str, Any]] = []
    for model in _MODELS.value:
        rows += _measure(model)
        if _JSON_OUT.value:
            pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")
    print(table.table(rows))


if __name__ == "__main__":
    app.run(main)
