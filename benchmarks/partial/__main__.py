"""Measures workers that contribute the microbatches that they have finished.

    python -m benchmarks.partial --trace=trace.npz --json_out=partial.json

Every worker is a process on this machine whose microbatches sleep as long as in a trace
`seconds[step, worker, microbatch]`, scaled down. So the cores of the machine hardly matter. Without
a trace times are drawn that are similar to those of sequences of unequal length.
"""

from __future__ import annotations

import json
import pathlib
import tempfile
from collections.abc import Sequence
from typing import Any

import numpy as np
from absl import app, flags

from benchmarks.common import processes, quick
from tf_syncdist.simulation import comparison, console, microbatches

_TRACE = flags.DEFINE_string("trace", None, "Trace of microbatch durations.")
_FIRST_WORKER = flags.DEFINE_integer("first_worker", 0, "The first worker of the trace to take.")
_NUM_WORKERS = flags.DEFINE_integer("num_workers", 4, "Workers of a job.", lower_bound=2)
_SECONDS = flags.DEFINE_float("microbatch_seconds", 0.1, "Mean sleep of a microbatch.")
_ROUNDS = flags.DEFINE_integer("rounds", 45, "Rounds, at most those of the trace.", lower_bound=2)
_WARMUP_ROUNDS = flags.DEFINE_integer("warmup_rounds", 3, "Rounds that are not measured.")
_MODES = flags.DEFINE_list("modes", ["full", "partial"], "What to measure.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 150, "Deadline of one job.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows.")


def _script() -> np.ndarray:
    """Returns how long each microbatch sleeps, [rounds, workers, microbatches]."""
    workers = slice(_FIRST_WORKER.value, _FIRST_WORKER.value + _NUM_WORKERS.value)
    if _TRACE.value:
        seconds = microbatches.load(_TRACE.value)
        if seconds is None or seconds[:, workers].shape[1] < _NUM_WORKERS.value:
            raise app.UsageError(
                f"Expected the times of microbatches of {_NUM_WORKERS.value} workers from "
                f"{_FIRST_WORKER.value} on. Received: --trace={_TRACE.value}."
            )
        seconds = seconds[: _ROUNDS.value, workers]
    else:
        rng = np.random.default_rng(0)
        shape = (_ROUNDS.value, _NUM_WORKERS.value, 8)
        seconds = np.where(rng.random(shape) < 0.1, 2.4, 1.1 + rng.exponential(0.05, shape))
    return seconds * _SECONDS.value / seconds.mean()


def _measure(mode: str, script: np.ndarray, path: pathlib.Path) -> dict[str, Any]:
    """Runs one job, and simulates it."""
    worker_flags = [f"--script={path}", f"--partial={mode == 'partial'}"]
    worker_flags.append(f"--warmup_rounds={_WARMUP_ROUNDS.value}")
    outcomes = processes.run_cluster(
        "benchmarks.partial.worker", [worker_flags] * _NUM_WORKERS.value, _TIMEOUT_SECONDS.value
    )
    results = [outcome.result for outcome in outcomes]
    measured = script[_WARMUP_ROUNDS.value :]
    ideal = _NUM_WORKERS.value / measured.mean()
    threshold = console.threshold("partial" if mode == "partial" else "partial:1e9")
    simulated = microbatches.simulate(script, threshold, True, _WARMUP_ROUNDS.value)
    throughput = sum(r["computed"] for r in results) / max(r["seconds"] for r in results)
    return {
        "mode": mode,
        "partial_throughput": throughput,
        "ideal_ratio": throughput / ideal,
        "simulated_ratio": simulated.throughput * script.shape[2] / ideal,
        "used_work": [r["computed"] / measured[:, 0].size for r in results],
        "report": results[0]["report"],
    }


def main(argv: Sequence[str]) -> None:
    """Measures all modes, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(num_workers=2, microbatch_seconds=0.01, rounds=8, modes=["partial"])
    script = _script()
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        path = pathlib.Path(directory) / "script.npy"
        np.save(path, script)
        for mode in _MODES.value:
            rows.append(_measure(mode, script, path))
    lines = [["mode", "microbatches/s", "of ideal", "simulated", "used of each worker"]]
    for row in rows:
        ratios = [f"{row[key]:.3f}" for key in ("ideal_ratio", "simulated_ratio")]
        used = " ".join(f"{100 * share:.0f} %" for share in row["used_work"])
        lines.append([row["mode"], f"{row['partial_throughput']:.1f}", *ratios, used])
    print(comparison.aligned(lines))
    print(f"\n{rows[-1]['report']}")
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    app.run(main)
