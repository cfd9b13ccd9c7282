"""Measures how many times as fast several workers train as one.

    python -m benchmarks.speedup --json_out=speedup.json

Each worker has one core of this machine, as if it were a machine of its own, and the batch is the
same however many there are. In `pictures`, decoding and augmenting JPEG files takes most of the
time; in `cnn` and `mlp`, computing does. `--kinds=minilm` fine-tunes all 23 million weights of a
pretrained transformer by Adam, with batches of 16 x 64 and of 8 x 16 tokens. It needs the extra
`pretrained`, and downloads 91 MB.
"""

from __future__ import annotations

import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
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
_TURNS = flags.DEFINE_integer("turns", 3, "How often each job has its turn.", lower_bound=1)
_EPOCHS = flags.DEFINE_integer("epochs", 3, "Timed epochs of a turn.", lower_bound=1)
_PICTURES = flags.DEFINE_integer("pictures", 640, "How many pictures there are.", lower_bound=32)
_ELASTIC = flags.DEFINE_bool("elastic", False, "Whether the jobs are elastic.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 300, "Deadline of one turn.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows, if given.")

_ROOT = pathlib.Path(__file__).resolve().parents[2]
_SIZE = 640


def _make_pictures(folder: pathlib.Path, count: int) -> None:
    """Writes JPEG files of two classes, of some 100 KB each."""
    import tensorflow as tf  # It takes seconds, and only this needs it here.

    random = np.random.default_rng(0)
    for number in range(count):
        small = random.integers(0, 255, (24, 24, 3))
        picture = tf.cast(tf.image.resize(small, (_SIZE, _SIZE)), tf.uint8)
        path = folder / "ab"[number % 2] / f"{number:05}.jpg"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(tf.io.encode_jpeg(picture).numpy())


def _turn(kind: str, workers: int, pictures: pathlib.Path) -> dict[str, float]:
    """Runs a job and returns how many examples it has trained on in a second, for each training."""
    command = ["tf_syncdist.launch", f"--num_workers={workers}", "-m", "benchmarks.speedup.worker"]
    command += [f"--kind={kind}", f"--pictures={pictures}", f"--epochs={_EPOCHS.value}"]
    command += [f"--elastic={_ELASTIC.value}"]
    job = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=_ROOT,
        env={"TF_CPP_MIN_LOG_LEVEL": "2", **os.environ, "CUDA_VISIBLE_DEVICES": "-1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=_TIMEOUT_SECONDS.value,
    )
    found = re.findall(r"(\S+): examples_per_second=([0-9.]+)", job.stdout)
    if job.returncode or not found:
        sys.exit(f"failed with status {job.returncode}:\n{job.stdout[-4000:]}")
    return {name: float(rate) for name, rate in found}


def main(argv: list[str]) -> None:
    """Measures, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(turns=1, epochs=1, pictures=64, kinds=["pictures"])
    numbers = sorted({1, *map(int, _WORKERS.value)})
    rates: dict[tuple[str, int], list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="tf_syncdist-pictures-") as folder:
        if "pictures" in _KINDS.value:
            _make_pictures(pathlib.Path(folder), _PICTURES.value)
        for turn in range(_TURNS.value):
            print(f"turn {turn + 1} of {_TURNS.value} ...", file=sys.stderr, flush=True)
            for kind in _KINDS.value:
                for workers in numbers:
                    for name, rate in _turn(kind, workers, pathlib.Path(folder)).items():
                        rates.setdefault((name, workers), []).append(rate)
                        print(
                            f"  {name}, {workers}: {rate} examples/s", file=sys.stderr, flush=True
                        )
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
