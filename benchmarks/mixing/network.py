"""The slow-link part of benchmarks.mixing: compares synchronous SGD with local SGD."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from benchmarks.hosts import namespaces
from benchmarks.mixing import rows
from benchmarks.mixing.settings import Settings

# Whose gradients or models travel, and as what.
SYSTEMS = {
    "sync": None,
    "sync:float16": "float16",
    "rare": None,
    "rare:float16": "float16",
    "rare:int8": "int8",
}

Run = dict[str, Any]


class Plan(NamedTuple):
    """What is measured.

    Args:
        systems: Which of `SYSTEMS`.
        num_workers: Workers of each job, each on a host of its own.
        gbps: Bandwidth of a host's link each way, in 10^9 bits per second; 0 is without limit.
        period: Steps between two rounds of rare exchanges.
        seeds: How many seeds.
        settings: How to train.
    """

    systems: Sequence[str]
    num_workers: int
    gbps: float
    period: int
    seeds: int
    settings: Settings


def measure(start: Callable[[dict[str, Any]], list[Run]], plan: Plan) -> list[rows.Row]:
    """Trains with all systems in turn, and returns their rows.

    Args:
        start: Starts processes.
        plan: What to measure.

    Raises:
        RuntimeError: If a process fails.
    """
    runs: dict[str, list[Run]] = {system: [] for system in plan.systems}
    for seed in range(plan.seeds):
        for system in plan.systems:
            runs[system].append(_run(start, plan, system, seed))
    return [_row(plan, system, found) for system, found in runs.items()]


def _run(start: Callable[[dict[str, Any]], list[Run]], plan: Plan, system: str, seed: int) -> Run:
    with namespaces.Hosts(plan.num_workers, plan.gbps) as hosts:
        workers = start(
            {
                "network": {
                    "period": plan.period if system.startswith("rare") else 1,
                    "compression": SYSTEMS[system],
                    "seed": seed,
                    "namespaces": [hosts.file_of(host) for host in range(plan.num_workers)],
                },
                "addresses": [f"{a}:{namespaces.PORTS['worker']}" for a in hosts.addresses],
                "settings": plan.settings._asdict(),
            }
        )
    # What one host sends another one receives.
    megabytes = sum(worker["bytes_sent"] for worker in workers) / 1e6
    run = {**workers[0], "seed": seed, "megabytes": megabytes}
    line = f"{rows.line(run)}, {run['final_accuracy']:.3f} in the end, {megabytes:.1f} MB"
    print(f"{system}, seed {seed}: {line}", file=sys.stderr, flush=True)
    return run


def _row(plan: Plan, system: str, runs: Sequence[Run]) -> rows.Row:
    return {
        "part": "network",
        "strategy": system,
        "workers": plan.num_workers,
        "learners": plan.num_workers,
        "auto": False,
        "devices": 1,
        "batch_size": plan.settings.batch_size,
        "straggler": False,
        "gbps": plan.gbps,
        "period": plan.period if system.startswith("rare") else 1,
        "megabytes": statistics.median(run["megabytes"] for run in runs),
        "mean_accuracy": statistics.fmean(run["final_accuracy"] for run in runs),
        **rows.medians(runs),
    }
