"""Checks tf-syncdist on the GPUs of this host, and compares both layouts with MirroredStrategy.

    python -m benchmarks.gpu --json_out=gpu.json

Each layout first trains a small model with the defaults, sparse gradients and accumulation, which
must equal plain Keras. It then trains ResNet-50 with and without XLA, after which all replicas must
have identical weights. Workers with one GPU also compile it in segments, as they do on several
hosts. A profile shows what is copied between the host and the GPUs.

Without a GPU, two logical CPU devices stand for GPUs. Pass --model=cnn or --quick there.
"""

from __future__ import annotations

import json
import os
import pathlib
import re
import subprocess
import sys
from typing import Any

import numpy as np
from absl import app, flags

from benchmarks.common import quick
from benchmarks.gpu import copies as gpu_copies
from tf_syncdist.cluster import machine_gpus

_STEPS = flags.DEFINE_integer("steps", 20, "Steps in each timed turn.", lower_bound=1)
_TURNS = flags.DEFINE_integer("turns", 5, "Timed turns of each system.", lower_bound=1)
_LONG_STEPS = flags.DEFINE_integer(
    "long_steps", 300, "Steps before the weights are compared.", lower_bound=1
)
_BATCH_SIZE = flags.DEFINE_integer("batch_size", 32, "Images per device.", lower_bound=1)
_MODEL = flags.DEFINE_enum("model", "ResNet50", ["ResNet50", "cnn", "mlp"], "The timed model.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 1200, "Deadline of one job.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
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


def _job(workers: int, devices: int, gpus: int) -> list[dict[str, Any]]:
    """Runs a job, and returns each worker's measurements."""
    command = [sys.executable, "-m", "tf_syncdist.launch", f"--num_workers={workers}"]
    if gpus > 1:
        command.append(f"--gpus_per_worker={devices}")
    command += ["-m", "benchmarks.gpu.worker", f"--logical_devices={0 if gpus else devices}"]
    command += [f"--{f.name}={f.value}" for f in (_STEPS, _TURNS, _LONG_STEPS, _BATCH_SIZE, _MODEL)]
    job = subprocess.run(
        command,
        cwd=_ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=_TIMEOUT_SECONDS.value,
    )
    found = re.findall(r"^\[worker \d+\] measured (\{.*\})$", job.stdout, re.M)
    if job.returncode or len(found) != workers:
        sys.exit(f"failed with status {job.returncode}:\n{job.stdout[-4000:]}")
    return [json.loads(line) for line in found]


def _print_times(jobs: dict[str, list[dict[str, Any]]]) -> None:
    mirrored = jobs[_PER_HOST][0]["milliseconds"]["MirroredStrategy"]
    print(f"{'system':44} ms/step  to MirroredStrategy")
    for layout, workers in jobs.items():
        for system, milliseconds in workers[0]["milliseconds"].items():
            name = system.replace("tf-syncdist", layout)
            print(f"{name:44} {milliseconds:7.1f}  {milliseconds / mirrored:.2f}")


def _check(layout: str, workers: list[dict[str, Any]], reference: list[float]) -> bool:
    """Prints the checks of one layout; returns whether all have passed."""
    checks = {
        "equals plain Keras": all(
            np.allclose(w["small_model"], reference, atol=_TOLERANCE) for w in workers
        ),
        "compiled by XLA": all(worker["is_compiled"] for worker in workers),
        "identical replicas": len({sha256 for w in workers for sha256 in w["weights_sha256"]}) == 1,
        "finite weights": all(worker["finite"] for worker in workers),
    }
    print(f"\n{layout}, {workers[0]['gradient_megabytes']:.1f} MB of gradients:")
    for name, has_passed in checks.items():
        print(f"  {name}: {'yes' if has_passed else 'NO'}")
    for kind, name in gpu_copies.KINDS.items():
        copies = workers[0]["copies"][kind]
        print(
            f"  one worker's copies {name} in a step: {copies['copies']:.0f}, "
            f"{copies['megabytes']:.1f} MB, {copies['milliseconds']:.2f} ms"
        )
    return all(checks.values())


def main(argv: list[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(steps=2, turns=1, long_steps=3, batch_size=4, model="mlp")
    gpus, jobs = len(machine_gpus.find(os.environ)), {}
    for layout, (workers, devices) in _layouts(gpus).items():
        print(f"{layout} ...", file=sys.stderr, flush=True)
        jobs[layout] = _job(workers, devices, gpus)
    (local,) = jobs[_PER_HOST]
    print(f"devices: {', '.join(local['devices']) or 'logical CPU devices'}\n")
    _print_times(jobs)
    failed = [name for name, job in jobs.items() if not _check(name, job, local["reference"])]
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(jobs, indent=2) + "\n")
    if failed:
        sys.exit(f"a check has failed for: {'; '.join(failed)}")


if __name__ == "__main__":
    app.run(main)
