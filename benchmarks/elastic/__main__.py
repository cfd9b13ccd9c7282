"""Measures how soon a worker that joins a running job takes part, and what that costs the others.

    python -m benchmarks.elastic --state_megabytes=100

All processes are on this machine. A step sleeps for as long as it would compute, so the cores of
the machine do not decide the result. A newcomer has imported TensorFlow when it asks the job for a
place; "joins" is the time from then until the end of the first batch of which it has computed a
part. It leaves with SIGTERM, and another one comes. "lost" is the part of their steps that the
others miss in that time, against as long a time before. The other columns tell when the newcomer
had made its strategy, built its model, begun `fit` and traced its first step.
"""

from __future__ import annotations

import json
import os
import pathlib
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence

from absl import app, flags

from benchmarks.common import processes, quick
from benchmarks.elastic.jobs import Worker, steps_between

_NUM_WORKERS = flags.DEFINE_integer("num_workers", 2, "Workers that are there.", lower_bound=1)
_STATE_MEGABYTES = flags.DEFINE_float("state_megabytes", 100.0, "Size of the variables.")
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 0.4, "How long one worker computes a batch.")
_REPEATS = flags.DEFINE_integer("repeats", 5, "How many newcomers there are.", lower_bound=1)
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_WARMUP_STEPS = 20
_PAUSE_SECONDS = 3.0


def _start(
    command: list[str], log: pathlib.Path, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(
            command,
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def _join(first: Worker, newcomer: Worker) -> dict[str, float]:
    """Lets a newcomer join, and returns how long that took and what it cost."""
    newcomer.until(lambda: newcomer.events("ready"), "a newcomer")
    time.sleep(_PAUSE_SECONDS)
    asked = newcomer.go()
    done = newcomer.until(
        lambda: [step["time"] for step in newcomer.events("step") if step["examples"]],
        "the newcomer to compute something",
    )[0]
    seconds = done - asked
    first.until(lambda: first.events("step")[-1]["time"] > done, "another step")
    ends = [step["time"] for step in first.events("step")]
    before = steps_between(ends, asked - seconds, asked)
    lost = 1.0 - steps_between(ends, asked, done) / before
    stages = "joined", "built", "begun", "step"
    noted = {kind: newcomer.events(kind)[0]["time"] - asked for kind in stages}
    return {**noted, "joins_seconds": seconds, "lost": lost}


def main(argv: Sequence[str]) -> None:
    """Measures, prints and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(num_workers=1, state_megabytes=1.0, repeats=1)
    count = _NUM_WORKERS.value
    addresses = processes.free_addresses(count)
    rows = []
    with tempfile.TemporaryDirectory(prefix="benchmark_") as name:
        directory = pathlib.Path(name)
        common = [
            f"--min_workers={count}",
            f"--max_workers={count + 2}",
            f"--step_seconds={_STEP_SECONDS.value}",
            f"--state_megabytes={_STATE_MEGABYTES.value}",
            f"--stop_file={directory / 'stop'}",
        ]
        workers = []
        try:
            for index in range(count):
                task = {"type": "worker", "index": index}
                config = json.dumps({"cluster": {"worker": addresses}, "task": task})
                own = {"TF_CONFIG": config}
                workers.append(Worker(f"worker_{index}", directory, _start, own, common))
                workers[-1].go()
            first = workers[0]
            first.until(lambda: len(first.events("step")) > _WARMUP_STEPS, "some steps")
            for repeat in range(_REPEATS.value):
                own = {"TF_SYNCDIST_JOIN": addresses[0]}
                workers.append(Worker(f"newcomer_{repeat}", directory, _start, own, common))
                rows.append(_join(first, workers[-1]))
                print(
                    "  ".join(f"{key}={value:.3f}" for key, value in rows[-1].items()), flush=True
                )
                workers[-1].process.send_signal(signal.SIGTERM)
                workers[-1].process.wait(20)
        finally:
            for worker in workers:
                if worker.process.poll() is None:
                    os.killpg(worker.process.pid, signal.SIGKILL)
                    worker.process.wait(20)
    median = {key: statistics.median(row[key] for row in rows) for key in rows[0]}
    print(
        f"joins within {median['joins_seconds']:.2f} s; others lose {median['lost']:.1%} of steps"
    )
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    app.run(main)
