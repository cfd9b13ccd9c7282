"""Measures how many times as fast several workers train as one.

    python -m benchmarks.speedup --json_out=speedup.json

Each worker has one core of this machine, as if it were a machine of its own, and the batch is the
same however many there are. The jobs take turns epoch by epoch, so that a change of the machine's
speed hits all of them.

In `pictures`, decoding and augmenting JPEG files takes most of the time; in `cnn` and `mlp`,
computing does. `--kinds=minilm` fine-tunes all 23 million weights of a pretrained transformer by
Adam, with batches of 16 x 64 and of 8 x 16 tokens. It needs the extra `pretrained`, and downloads
91 MB.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
from collections.abc import Generator
from typing import Any

import numpy as np
from absl import app, flags

from benchmarks.common import quick

_CORES = len(os.sched_getaffinity(0))
_WORKERS = flags.DEFINE_list(
    "workers",
    [str(n) for n in (1, 2, 4, 8) if n <= max(2, _CORES)],
    "Numbers of workers, beginning with 1. Default: 1, 2, 4 and 8, if there are as many cores.",
)
_KINDS = flags.DEFINE_list("kinds", ["pictures", "cnn", "mlp"], "What is trained.")
_TURNS = flags.DEFINE_integer("turns", 5, "Timed epochs of each job.", lower_bound=1)
_PICTURES = flags.DEFINE_integer("pictures", 2560, "How many pictures there are.", lower_bound=32)
_ELASTIC = flags.DEFINE_bool("elastic", False, "Whether the jobs are elastic.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 900, "Deadline of the jobs of a kind.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
_SIZE = 640
# So many pictures differ. Making one takes longer than training on it.
_DIFFERENT = 160


def _make_pictures(folder: pathlib.Path, count: int) -> None:
    """Writes JPEG files of two classes, of some 100 KB each."""
    import tensorflow as tf  # It takes seconds, and only this needs it here.

    random = np.random.default_rng(0)
    contents = []
    for _ in range(min(count, _DIFFERENT)):
        small = random.integers(0, 255, (24, 24, 3))
        picture = tf.cast(tf.image.resize(small, (_SIZE, _SIZE)), tf.uint8)
        contents.append(tf.io.encode_jpeg(picture).numpy())
    for number in range(count):
        path = folder / "ab"[number % 2] / f"{number:05}.jpg"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(contents[number % len(contents)])


def _epochs(kind: str, workers: int, folder: pathlib.Path) -> Generator[tuple[str, float]]:
    """Runs a job, an epoch at a time; yields what it has trained, and how many examples a second.

    That is 0 for an epoch in which TensorFlow traces.
    """
    gate = folder / f"{kind}-{workers}"
    os.mkfifo(gate)
    command = ["tf_syncdist.launch", f"--num_workers={workers}", "-m", "benchmarks.speedup.worker"]
    command += [f"--kind={kind}", f"--pictures={folder}", f"--epochs={_TURNS.value}"]
    command += [f"--elastic={_ELASTIC.value}", f"--gate={gate}"]
    job = subprocess.Popen(
        [sys.executable, "-m", *command],
        cwd=_ROOT,
        env={"TF_CPP_MIN_LOG_LEVEL": "2", **os.environ, "CUDA_VISIBLE_DEVICES": "-1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
    deadline, log = threading.Timer(_TIMEOUT_SECONDS.value, job.terminate), ""
    deadline.start()
    with job, gate.open("r+b", buffering=0) as turns:
        try:
            turns.write(bytes(workers))
            for line in job.stdout or ():
                log += line
                if found := re.search(r"(\S+): examples_per_second=([0-9.]+)", line):
                    yield found[1], float(found[2])
                    turns.write(bytes(workers))
            if job.wait(30):
                sys.exit(f"failed with status {job.returncode}:\n{log[-4000:]}")
        finally:
            deadline.cancel()
            job.terminate()


def main(argv: list[str]) -> None:
    """Measures, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(turns=1, pictures=64, kinds=["pictures"])
    numbers = sorted({1, *map(int, _WORKERS.value)})
    rates: dict[tuple[str, int], list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="tf_syncdist-pictures-") as folder:
        if "pictures" in _KINDS.value:
            _make_pictures(pathlib.Path(folder), _PICTURES.value)
        for kind in _KINDS.value:
            with contextlib.ExitStack() as stack:
                jobs = [_epochs(kind, workers, pathlib.Path(folder)) for workers in numbers]
                for job in jobs:
                    stack.callback(job.close)
                for turn in zip(*jobs, strict=True):
                    print(*turn, file=sys.stderr, flush=True)
                    for workers, (name, rate) in zip(numbers, turn, strict=True):
                        if rate:
                            rates.setdefault((name, workers), []).append(rate)
    rows: list[dict[str, Any]] = []
    print("trained       workers  examples/s  times as fast")
    for (kind, workers), found in rates.items():
        alone = rates[kind, 1]
        times = [many / one for many, one in zip(found, alone, strict=True)]
        row = {"kind": kind, "workers": workers, "examples_per_second": statistics.median(found)}
        rows.append(
            row | {"times": statistics.median(times), "least": min(times), "most": max(times)}
        )
        print(
            f"{kind:12}  {workers:7}  {row['examples_per_second']:10.1f}  "
            f"{rows[-1]['times']:.2f} ({min(times):.2f} to {max(times):.2f})"
        )
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    app.run(main)
