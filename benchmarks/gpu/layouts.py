"""Checks one worker per host and one per GPU, and compares both layouts with MirroredStrategy.

Each layout first trains a small model with the defaults, sparse gradients and accumulation, which
must equal plain Keras. It then trains the timed model with and without XLA, after which all
replicas must have identical weights. A profile shows what is copied between the host and the GPUs.
Without a GPU, two logical CPU devices stand for GPUs.
"""

import sys
from typing import Any

import numpy as np

from benchmarks.common import quick
from benchmarks.gpu import copies as gpu_copies
from benchmarks.gpu import launching, settings

_PER_HOST = "one worker per host"
# GPUs multiply float32 matrices with a 10-bit mantissa by default.
_TOLERANCE = 1e-3


def _layouts(gpus: int) -> dict[str, tuple[int, int]]:
    """Returns the number of workers, and of devices per worker, for each job."""
    devices = gpus or 2
    # On a single GPU, two workers share it.
    layouts = {_PER_HOST: (1, devices), "one worker per GPU": (max(devices, 2), 1)}
    if gpus >= 4 or not (gpus or quick.QUICK.value):
        # Only this job has both the sum over GPUs and the aggregator, as a job of two hosts does.
        layouts["two workers, several GPUs each"] = (2, gpus // 2 or 2)
    return layouts


def _job(model: str, workers: int, devices: int, gpus: int, seconds: float) -> list[dict[str, Any]]:
    """Runs a job, and returns each worker's measurements."""
    arguments = [f"--num_workers={workers}"]
    if gpus > 1:
        arguments.append(f"--gpus_per_worker={devices}")
    arguments += ["-m", "benchmarks.gpu.layout_worker", *settings.flags_for(model)]
    arguments.append(f"--logical_devices={0 if gpus else devices}")
    return launching.measurements(arguments, workers, seconds)


def _print_times(jobs: dict[str, list[dict[str, Any]]]) -> None:
    mirrored = jobs[_PER_HOST][0]["milliseconds"]["MirroredStrategy"]
    print(f"{'system':44} ms/step  to MirroredStrategy")
    for layout, workers in jobs.items():
        for system, milliseconds in workers[0]["milliseconds"].items():
            name = system.replace("tf-syncdist", layout)
            print(f"{name:44} {milliseconds:7.1f}  {milliseconds / mirrored:.2f}")


def _checks(layout: str, jobs: dict[str, list[dict[str, Any]]]) -> dict[str, bool]:
    workers, reference = jobs[layout], jobs[_PER_HOST][0]["reference"]
    return {
        "equals plain Keras": all(
            np.allclose(w["small_model"], reference, atol=_TOLERANCE) for w in workers
        ),
        "compiled by XLA": all(worker["is_compiled"] for worker in workers),
        "identical replicas": len({sha256 for w in workers for sha256 in w["weights_sha256"]}) == 1,
        "finite weights": all(worker["finite"] for worker in workers),
    }


def _print_checks(layout: str, jobs: dict[str, list[dict[str, Any]]]) -> None:
    first = jobs[layout][0]
    print(f"\n{layout}, {first['gradient_megabytes']:.1f} MB of gradients:")
    for name, has_passed in _checks(layout, jobs).items():
        print(f"  {name}: {'yes' if has_passed else 'NO'}")
    for kind, name in gpu_copies.KINDS.items():
        copies = first["copies"][kind]
        print(
            f"  one worker's copies {name} in a step: {copies['copies']:.0f}, "
            f"{copies['megabytes']:.1f} MB, {copies['milliseconds']:.2f} ms"
        )


def measure(model: str, gpus: int, seconds: float) -> dict[str, list[dict[str, Any]]]:
    """Prints and returns the workers' measurements for each layout."""
    jobs = {}
    for layout, (workers, devices) in _layouts(gpus).items():
        print(f"{layout} ...", file=sys.stderr, flush=True)
        jobs[layout] = _job(model, workers, devices, gpus, seconds)
    _print_times(jobs)
    for layout in jobs:
        _print_checks(layout, jobs)
    return jobs


def failed(jobs: dict[str, list[dict[str, Any]]]) -> list[str]:
    """Returns the layouts that have failed a check."""
    return [layout for layout in jobs if not all(_checks(layout, jobs).values())]
