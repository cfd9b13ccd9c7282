"""What claims need of real processes."""

from __future__ import annotations

import functools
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


# One job trains with all of them, because a process takes longer to start than to train.
_STRATEGIES = {1: "none,sync,async,elastic,gossip", 2: "sync,priority"}


@functools.cache
def weights(workers: int) -> dict[str, np.ndarray]:
    """Returns the weights after a small training, by strategy; all workers have the same."""
    arguments = [[f"--strategies={_STRATEGIES[workers]}"]] * workers
    first, *others = processes.run_cluster(
        "benchmarks.papers.job_worker", arguments, _TIMEOUT_SECONDS
    )
    if any(other.result != first.result for other in others):
        raise RuntimeError(f"Expected the same weights on {workers} workers. Received: others.")
    return {name: np.concatenate(found, axis=None) for name, found in first.result.items()}


def overlap() -> tuple[float, float, float]:
    """Returns the seconds of a step with computing alone, with an exchange alone, and with both."""
    outcomes = processes.run_cluster("benchmarks.papers.overlap_worker", [[], []], _TIMEOUT_SECONDS)
    slowest = max((outcome.result for outcome in outcomes), key=lambda found: found["both"])
    return slowest["compute"], slowest["exchange"], slowest["both"]


@functools.cache
def propagation_gains(ratios: tuple[float, ...]) -> list[float]:
    """Returns by how many per cent priorities are faster than fifo, measured by another benchmark.

    Args:
        ratios: How long the exchange takes, by the computing of a step.
    """
    arguments = ["--models=vgg19", "--modes=fifo,priority", "--steps=3", "--warmup_steps=1"]
    # Long steps, so that the processor does not decide.
    arguments.append("--compute_seconds=1.6")
    found = _rows("benchmarks.propagation", [*arguments, f"--ratios={','.join(map(str, ratios))}"])
    steps = {(row["mode"], round(row["ratio"], 2)): row["step_seconds"] for row in found}
    return [100 * (steps["fifo", r] / steps["priority", r] - 1) for r in ratios]


def _rows(module: str, arguments: Sequence[str]) -> list[dict[str, Any]]:
    """Returns what another benchmark has measured."""
    with tempfile.TemporaryDirectory() as directory:
        file = pathlib.Path(directory) / "rows.json"
        command = [sys.executable, "-m", module, *arguments, f"--json_out={file}"]
        subprocess.run(command, check=True, stdout=sys.stderr, timeout=_MOST_SECONDS)
        return json.loads(file.read_text())
