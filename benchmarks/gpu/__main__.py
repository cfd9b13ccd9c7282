"""Answers, within ten minutes on a machine with a GPU, what only a GPU can tell.

    python -m benchmarks.gpu --json_out=gpu.json

ResNet-50, with 102 MB of gradients, is trained on one GPU: without a strategy, by one worker and by
two that share the GPU, each compiled by XLA and not. The two then train for longer. Their weights
have to be equal in the end, although results lie in memory that the service uses again. A profile
of the last steps shows what is copied between the host and the GPU.

Without a GPU it runs on the CPU. Then only --quick takes little time.
"""

from __future__ import annotations

import json
import os
import pathlib
import re
import subprocess
import sys
from typing import Any

from absl import app, flags

from benchmarks.common import quick
from benchmarks.gpu import copies as gpu_copies
from tf_syncdist.cluster import machine_gpus

_STEPS = flags.DEFINE_integer("steps", 50, "Timed steps of each system.", lower_bound=1)
_LONG_STEPS = flags.DEFINE_integer("long_steps", 300, "Steps of the last job.", lower_bound=1)
_BATCH_SIZE = flags.DEFINE_integer("batch_size", 32, "Images of a worker's step.", lower_bound=1)
_MODEL = flags.DEFINE_enum("model", "ResNet50", ["ResNet50", "mlp"], "What is trained.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 300, "Deadline of one job.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
_SYSTEMS = {"no strategy": ("plain", 1), "1 worker": ("ours", 1), "2 workers": ("ours", 2)}


def _job(system: str, workers: int) -> list[dict[str, Any]]:
    """Runs a job on one GPU and returns what each worker has measured."""
    environment = dict(os.environ)
    if gpus := machine_gpus.find(environment):
        environment[machine_gpus.VISIBLE_VARIABLE] = gpus[0].name
    command = ["tf_syncdist.launch", f"--num_workers={workers}", "-m", "benchmarks.gpu.worker"]
    command += [f"--system={system}", f"--steps={_STEPS.value}", f"--model={_MODEL.value}"]
    command += [f"--batch_size={_BATCH_SIZE.value}"]
    if workers > 1:
        command.append(f"--long_steps={_LONG_STEPS.value}")
    job = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=_ROOT,
        env=environment,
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


def _print_steps(rows: dict[str, list[dict[str, Any]]]) -> None:
    print("ms/step      plain  compiled")
    for system, workers in rows.items():
        plain = max(worker["plain_milliseconds"] for worker in workers)
        compiled = max(worker["compiled_milliseconds"] for worker in workers)
        print(f"{system:11} {plain:6.1f}  {compiled:8.1f}")


def _print_long(workers: list[dict[str, Any]]) -> None:
    alike = len({worker["weights_sha256"] for worker in workers}) == 1
    finite = all(worker["finite"] for worker in workers)
    print(f"\n2 workers after {_LONG_STEPS.value} more steps:")
    print(f"  weights: {'equal' if alike else 'DIFFERENT'}, {'finite' if finite else 'NOT FINITE'}")
    print(f"  gradients: {workers[0]['gradient_megabytes']:.1f} MB")
    for kind, name in gpu_copies.KINDS.items():
        copies = workers[0]["copies"][kind]
        print(
            f"  copies {name} in a step: {copies['copies']:.0f}, {copies['megabytes']:.1f} MB, "
            f"{copies['milliseconds']:.2f} ms"
        )


def main(argv: list[str]) -> None:
    """Measures, prints the tables and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(steps=2, long_steps=3, batch_size=4, model="mlp")
    rows: dict[str, list[dict[str, Any]]] = {}
    for name, (system, workers) in _SYSTEMS.items():
        if quick.QUICK.value and name == "1 worker":
            continue  # Two workers do all that one does.
        print(f"{name} ...", file=sys.stderr, flush=True)
        rows[name] = _job(system, workers)
    last = rows["2 workers"]
    print(f"device: {', '.join(last[0]['devices']) or 'no GPU'}\n")
    _print_steps(rows)
    _print_long(last)
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")
    if len({worker["weights_sha256"] for worker in last}) != 1:
        sys.exit("the weights of the workers differ")


if __name__ == "__main__":
    app.run(main)
