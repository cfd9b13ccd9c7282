"""The workload, the systems and the pauses of the host scenarios."""

import time
from pathlib import Path
from typing import NamedTuple

import numpy as np

WORKERS, BATCH_SIZE, WIDTH = 4, 48, 512
WARM_UP_STEPS = 5
SYSTEMS = ("default", "backup", "learned", "ps", "ddp")
SCENARIOS = {"throttled_host": "one of 4 hosts is throttled", "pausing_hosts": "all 4 hosts pause"}

_STEP_SECONDS, _SLEEP_SECONDS = 0.1, 0.01
_PAUSE_SECONDS, _THROTTLED_RUN_SECONDS, _MEAN_RUN_SECONDS = 0.4, 0.1, 2.0


class Trial(NamedTuple):
    """One job of the benchmark."""

    scenario: str
    seed: int
    system: str

    def file(self, directory: Path, name: str) -> Path:
        """Returns a file through which the benchmark and this job's workers communicate."""
        return directory / f"{self.scenario}-{self.seed}-{self.system}.{name}"


class Pause(NamedTuple):
    """The suspension of a host, in seconds since the scenario began."""

    host: int
    start: float
    end: float


def pauses(scenario: str, seed: int, seconds: float) -> list[Pause]:
    """Returns the pauses within `seconds`, which are the same for all systems."""
    is_throttled, found = scenario == "throttled_host", []
    for host in [WORKERS - 1] if is_throttled else range(WORKERS):
        generator, end = np.random.default_rng([seed, host]), 0.0
        while True:
            gap = generator.exponential(_MEAN_RUN_SECONDS - _THROTTLED_RUN_SECONDS)
            start = end + _THROTTLED_RUN_SECONDS + (0.0 if is_throttled else gap)
            if start >= seconds:
                break
            end = min(start + _PAUSE_SECONDS, seconds)
            found.append(Pause(host, start, end))
    return found


def compute(examples: int) -> None:
    """Sleeps in place of a large model's step, in short parts so that a pause stops progress."""
    remaining = _STEP_SECONDS * examples * WORKERS / BATCH_SIZE
    while remaining > 0:
        time.sleep(min(remaining, _SLEEP_SECONDS))
        remaining -= _SLEEP_SECONDS
