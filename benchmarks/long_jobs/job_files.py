"""The files through which the benchmark and its training scripts communicate."""

import json
import pathlib
import sys
import time
from typing import NamedTuple

import numpy as np

from benchmarks.long_jobs import scenarios


class Job(NamedTuple):
    """One measurement. All hosts see its `data_dir` and `output_dir`."""

    name: str
    system: str
    seed: int
    is_quick: bool
    data_dir: str
    output_dir: str

    @property
    def scenario(self) -> scenarios.Scenario:
        return scenarios.get(self.name, self.is_quick)

    def output(self, name: str) -> pathlib.Path:
        return pathlib.Path(self.output_dir, name)

    def arrays(self, split: str) -> tuple[np.ndarray, np.ndarray]:
        """Returns the images and labels of "train" or "test"."""
        with np.load(pathlib.Path(self.data_dir, f"{split}.npz")) as file:
            return file["x"], file["y"]

    def record(self, event: str, **values: float) -> None:
        """Appends an event. All hosts have this machine's monotonic clock."""
        with self.output("events").open("a") as file:
            file.write(json.dumps({"event": event, "at": time.monotonic(), **values}) + "\n")

    def events(self, event: str) -> list[dict[str, float]]:
        recorded = map(json.loads, self.output("events").read_text().splitlines())
        return [one for one in recorded if one["event"] == event]

    def arguments(self, host: int) -> list[str]:
        return [json.dumps(self), str(host)]


def parse_arguments() -> tuple[Job, int]:
    """Returns the job and the host of a script that was started with `Job.arguments`."""
    return Job(*json.loads(sys.argv[1])), int(sys.argv[2])
