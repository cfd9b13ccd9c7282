"""Measures what a killed worker costs an elastic `fit`: time, and the accuracy of the weights.

    python -m benchmarks.killed_worker --json_out=killed_worker.json

The launcher starts two workers with one core each, and nothing sleeps. Each turn has two jobs. In
one of them, worker 1 gets SIGKILL during a step, and the launcher restarts it. Meanwhile, worker 0
computes whole batches. benchmarks/README.md has the method.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence

import numpy as np
from absl import app, flags

from benchmarks.common import quick, summary
from benchmarks.common.processes import ClusterFailedError
from benchmarks.killed_worker import table
from benchmarks.time_to_accuracy.results import Results, Row, select

_EPOCHS = flags.DEFINE_integer("epochs", 10, "Epochs of 20 steps.", lower_bound=2)
_BATCH_SIZE = flags.DEFINE_integer("batch_size", 4096, "The global batch size.", lower_bound=64)
_TURNS = flags.DEFINE_integer("turns", 3, "Pairs of jobs.", lower_bound=1)
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")

_SCRIPT = pathlib.Path(__file__).with_name("train.py")
_JOB_SECONDS = 900
_LOG_TAIL_CHARACTERS = 4000


def _launch(directory: pathlib.Path, kills: bool) -> None:
    command = [sys.executable, "-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1"]
    command += [str(_SCRIPT), f"--directory={directory}", f"--kill={kills}"]
    command += [f"--epochs={_EPOCHS.value}", f"--batch_size={_BATCH_SIZE.value}"]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "-1", "TF_NUM_INTRAOP_THREADS": "1"}
    log = directory / "log"
    with log.open("wb") as file:
        launcher = subprocess.Popen(command, env=environment, stdout=file, stderr=file)
    try:
        failed = launcher.wait(_JOB_SECONDS)
    finally:
        launcher.terminate()
    if failed or kills != (directory / "killed").exists():
        event = "The job failed" if failed else "Worker 1 never reached the step of its kill"
        tail = log.read_text()[-_LOG_TAIL_CHARACTERS:]
        raise ClusterFailedError(f"{event}. The log ends with:\n{tail}")


def _run_job(kills: bool) -> tuple[Row, np.ndarray]:
    """Returns a job's measurements and its final weights."""
    with tempfile.TemporaryDirectory(prefix="benchmark_") as name:
        directory = pathlib.Path(name)
        _launch(directory, kills)
        ends = json.loads((directory / "step_ends").read_text())
        row = {"seconds": ends[-1] - ends[0], "longest_step_seconds": float(np.diff(ends).max())}
        if (directory / "back").exists():
            killed, back = (float((directory / event).read_text()) for event in ("killed", "back"))
            row["back_seconds"] = back - killed
        return row, np.load(directory / "weights.npy")


def _run_turn(turn: int) -> Row:
    row: Row = {}
    weights = {}
    for job in summary.in_turn(["undisturbed", "killed"], turn):
        row[job], weights[job] = _run_job(kills=job == "killed")
        print(f"turn {turn + 1}, {job}: {row[job]}", file=sys.stderr)
    row["weight_difference"] = float(np.abs(weights["killed"] - weights["undisturbed"]).max())
    return row


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(epochs=3, batch_size=64, turns=1)
    results = Results(_JSON_OUT.value)
    settings = {"epochs": _EPOCHS.value, "batch_size": _BATCH_SIZE.value}
    results.require_settings(table.BENCHMARK, settings)
    for turn in range(_TURNS.value):
        key = {"benchmark": table.BENCHMARK, "turn": turn}
        if not select(results.rows, **key):
            results.put(key, settings | _run_turn(turn))
    print(table.table(results.rows))


if __name__ == "__main__":
    app.run(main)
