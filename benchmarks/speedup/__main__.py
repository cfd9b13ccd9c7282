"""Measures how many times as fast several workers train as one.

    python -m benchmarks.speedup --json_out=speedup.json

Each worker has one core of this machine, as if it were a machine of its own, and the batch is the
same however many there are. The jobs take turns epoch by epoch, so that a change of the machine's
speed hits all of them. Cores slow each other down where machines would not, so a further job has
as many processes that train side by side, each alone. No job can be faster than these together.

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


def _epochs(
    kind: str, workers: int, is_apart: bool, folder: pathlib.Path
) -> Generator[tuple[str, float]]:
    """Runs a job, an epoch at a time; yields what it has trained, and how many examples a second.

    That is 0 for an epoch in which TensorFlow traces.
    """
    gate = folder / f"{kind}-{workers}-{is_apart}-"
    for worker in range(workers):
        os.mkfifo(f"{gate}{worker}")
    command = ["tf_syncdist.launch", f"--num_workers={workers}", "-m", "benchmarks.speedup.worker"]
    command += [f"--kind={kind}", f"--pictures={folder}", f"--epochs={_TURNS.value}"]
    command += [f"--elastic={_ELASTIC.value}", f"--gate={gate}", f"--apart={is_apart}"]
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
    with job, contextlib.ExitStack() as stack:
        stack.callback(job.terminate)
        stack.callback(deadline.cancel)
        gates = [stack.enter_context(open(f"{gate}{w}", "r+b", 0)) for w in range(workers)]
        rates: list[float] = []
        for line in job.stdout or ():
            log += line
            if found := re.search(r"(\S+): examples_per_second=([0-9.]+)", line):
                rates.append(float(found[2]))
                if len(rates) == workers:
                    # The slowest one sets the pace of a job.
                    yield found[1], min(rates) * (workers if is_apart else 1)
                    rates.clear()
                    for one in gates:
                        one.write(b"0")
        if job.wait(30):
            sys.exit(f"failed with status {job.returncode}:\n{log[-4000:]}")


def main(argv: list[str]) -> None:
    """Measures, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(turns=1, pictures=64, kinds=["pictures"])
    numbers = sorted({1, *map(int, _WORKERS.value)})
    systems = [(1, False), *((n, is_apart) for n in numbers[1:] for is_apart in (False, True))]
    rates: dict[tuple[str, int, bool], list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="tf_syncdist-pictures-") as folder:
        if "pictures" in _KINDS.value:
            _make_pictures(pathlib.Path(folder), _PICTURES.value)
        for kind in _KINDS.value:
            with contextlib.ExitStack() as stack:
                jobs = [_epochs(kind, *system, pathlib.Path(folder)) for system in systems]
                for job in jobs:
                    stack.callback(job.close)
                for turn in zip(*jobs, strict=True):
                    print(*turn, file=sys.stderr, flush=True)
                    for system, (name, rate) in zip(systems, turn, strict=True):
                        if rate:
                            rates.setdefault((name, *system), []).append(rate)
    rows: list[dict[str, Any]] = []
    print("trained       workers  examples/s  times as fast        side by side")
    for kind, workers in dict.fromkeys(key[:2] for key in rates):
        alone, found = rates[kind, 1, False], rates[kind, workers, False]
        times = np.divide(found, alone)
        most = np.divide(rates.get((kind, workers, True), alone), alone)
        row = {"kind": kind, "workers": workers, "examples_per_second": statistics.median(found)}
        row |= {"times": np.median(times), "least": times.min(), "most": times.max()}
        rows.append(row | {"side_by_side": np.median(most)})
        print(
            f"{kind:12}  {workers:7}  {row['examples_per_second']:10.1f}  {row['times']:.2f} "
            f"({times.min():.2f} to {times.max():.2f})  {np.median(most):.2f}"
        )
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    app.run(main)
