"""Runs a job of `benchmarks.gpu` under the launcher, which assigns the GPUs."""

import json
import pathlib
import re
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

_ROOT = pathlib.Path(__file__).resolve().parents[2]


def measurements(arguments: Sequence[str], count: int, seconds: float) -> list[dict[str, Any]]:
    """Returns what the workers print after "measured"; exits unless `count` of them do."""
    job = subprocess.run(
        [sys.executable, "-m", "tf_syncdist.launch", *arguments],
        cwd=_ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=seconds,
    )
    found = re.findall(r"^\[worker \d+\] measured (\{.*\})$", job.stdout, re.M)
    if job.returncode or len(found) != count:
        sys.exit(f"failed with status {job.returncode}:\n{job.stdout[-4000:]}")
    return [json.loads(line) for line in found]
