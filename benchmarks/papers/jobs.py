"""Trainings of real processes for claims about equal weights."""

from __future__ import annotations

import functools
import hashlib
import json
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.common import processes

_TIMEOUT_SECONDS = 280.0
_MOST_SECONDS = 1800.0


@functools.cache
def weights(strategy: str, workers: int) -> tuple[list[np.ndarray], str]:
    """Returns the weights after a small training, and a hash of them; all workers have the same.

    Args:
        strategy: A name in `job_worker.STRATEGIES`.
    """
    outcomes = processes.run_cluster(
        "benchmarks.papers.job_worker", [[f"--strategy={strategy}"]] * workers, _TIMEOUT_SECONDS
    )
    found = [[np.array(w, np.float32) for w in o.result["weights"]] for o in outcomes]
    hashes = {hashlib.sha256(b"".join(w.tobytes() for w in ws)).hexdigest() for ws in found}
    if len(hashes) > 1:
        raise RuntimeError(f"Expected the same weights on {workers} workers. Received: {hashes}.")
    return found[0], hashes.pop()


def overlap() -> tuple[float, float, float]:
    """Returns the seconds of a step with computing alone, with an exchange alone, and with both."""
    outcomes = processes.run_cluster("benchmarks.papers.overlap_worker", [[], []], _TIMEOUT_SECONDS)
    slowest = max((outcome.result for outcome in outcomes), key=lambda found: found["both"])
    return slowest["compute"], slowest["exchange"], slowest["both"]


# Of every system, the learning rate counts with which it is fastest.
_RATES = (0.02, 0.04, 0.08)


def seconds_to_accuracy() -> tuple[float, float, float]:
    """Returns the seconds with one learner, with two, and by synchronous SGD with their batch."""
    found: dict[tuple[str, int], float] = {}
    for rate in _RATES:
        flags = ["--parts=learners", "--learners=1,2", "--seeds=3", "--op_threads=1"]
        for row in _rows("benchmarks.mixing", [*flags, f"--learning_rate={rate}"]):
            if row["devices"] == 1 and row["seconds_to_target"]:
                system = (row["strategy"], row["learners"])
                found[system] = min(found.get(system, np.inf), row["seconds_to_target"])
    return found["model_averaging", 1], found["model_averaging", 2], found["mirrored", 2]


@functools.cache
def propagation_gains(ratios: tuple[float, ...]) -> list[float]:
    """Returns by how many per cent priorities are faster than fifo, measured by another benchmark.

    Args:
        ratios: How long the exchange takes, by the computing of a step.
    """
    flags = ["--models=vgg19", "--modes=fifo,priority", "--steps=3"]
    found = _rows("benchmarks.propagation", [*flags, f"--ratios={','.join(map(str, ratios))}"])
    steps = {(row["mode"], round(row["ratio"], 2)): row["step_seconds"] for row in found}
    return [100 * (steps["fifo", r] / steps["priority", r] - 1) for r in ratios]


def _rows(module: str, flags: Sequence[str]) -> list[dict[str, Any]]:
    """Returns what another benchmark has measured."""
    with tempfile.TemporaryDirectory() as directory:
        file = pathlib.Path(directory) / "rows.json"
        command = [sys.executable, "-m", module, *flags, f"--json_out={file}"]
        subprocess.run(command, check=True, stdout=sys.stderr, timeout=_MOST_SECONDS)
        return json.loads(file.read_text())
