"""Measures how long a step of `model.fit` takes with several workers on this machine.

    python -m benchmarks.fit_workers --json_out=fit_workers.json

The model is small, so that a step is hardly more than what it takes to begin one and to exchange
its gradients. By turns, the launcher starts a job of ours, and as many processes that train side by
side without knowing of each other. These take the time that is left if an exchange takes none.
"""

from __future__ import annotations

import json
import pathlib
import re
import statistics
import subprocess
import sys
from typing import Any

from absl import app, flags

from benchmarks.common import quick

_NUM_WORKERS = flags.DEFINE_integer("num_workers", 2, "Workers.", lower_bound=2)
_TURNS = flags.DEFINE_integer("turns", 5, "How often each system has its turn.", lower_bound=1)
_EPOCHS = flags.DEFINE_integer("epochs", 10, "Timed epochs of a turn.", lower_bound=1)
_STEPS = flags.DEFINE_integer("steps", 100, "Steps of an epoch.", lower_bound=1)
_AT_ONCE = flags.DEFINE_integer(
    "steps_per_execution", 1, "How many steps Keras hands to TensorFlow at once.", lower_bound=1
)
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 120, "Deadline of one turn.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
_SYSTEMS = {"plain": "side by side", "ours": "one job"}


def _turn(system: str) -> list[float]:
    """Runs the workers of a system and returns the milliseconds per step of each epoch."""
    command = ["tf_syncdist.launch", f"--num_workers={_NUM_WORKERS.value}"]
    command += ["-m", "benchmarks.fit_workers.worker", f"--system={system}"]
    command += [f"--epochs={_EPOCHS.value}", f"--steps={_STEPS.value}"]
    command += [f"--steps_per_execution={_AT_ONCE.value}"]
    job = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=_ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=_TIMEOUT_SECONDS.value,
    )
    found = re.findall(r"^\[worker \d+\] milliseconds (\[.*\])$", job.stdout, re.M)
    if job.returncode or len(found) != _NUM_WORKERS.value:
        sys.exit(f"failed with status {job.returncode}:\n{job.stdout[-4000:]}")
    return [milliseconds for line in found for milliseconds in json.loads(line)]


def main(argv: list[str]) -> None:
    """Measures, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(turns=1, epochs=1, steps=5)
    medians: dict[str, list[float]] = {system: [] for system in _SYSTEMS}
    for turn in range(_TURNS.value):
        print(f"turn {turn + 1} of {_TURNS.value} ...", file=sys.stderr, flush=True)
        for system, found in medians.items():
            found.append(statistics.median(_turn(system)))
    rows: list[dict[str, Any]] = [
        {
            "system": system,
            "workers": _NUM_WORKERS.value,
            "milliseconds": statistics.median(found),
            "least": min(found),
            "most": max(found),
            "turns": len(found),
        }
        for system, found in medians.items()
    ]
    print("system        ms/step  least   most")
    for row in rows:
        print(
            f"{_SYSTEMS[row['system']]:12}  {row['milliseconds']:7.2f}  {row['least']:5.2f}  "
            f"{row['most']:5.2f}"
        )
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    app.run(main)
