"""Measures how idle the machine was during a measurement, and what its hypervisor withheld.

A virtual machine without any load of its own can still lose half of its time to its neighbors.
"""

import pathlib
import sys
import time
from typing import NamedTuple

_MAX_STOLEN_FRACTION = 0.05


class Sample(NamedTuple):
    """The clock ticks of all cores from the boot until `at`, a value of `time.time()`."""

    at: float
    total: int
    idle: int
    stolen: int


def sample() -> Sample:
    # user, nice, system, idle, iowait, irq, softirq and steal; see proc(5).
    ticks = [int(field) for field in pathlib.Path("/proc/stat").read_text().split()[1:9]]
    return Sample(time.time(), total=sum(ticks), idle=ticks[3] + ticks[4], stolen=ticks[7])


def between(first: Sample, last: Sample) -> dict[str, float]:
    """Returns the idle and the stolen fraction of a period, and warns if much was stolen."""
    total = max(1, last.total - first.total)
    idle, stolen = (last.idle - first.idle) / total, (last.stolen - first.stolen) / total
    if stolen > _MAX_STOLEN_FRACTION:
        print(
            f"The hypervisor withheld {stolen:.0%} of the CPU time, so this result is too slow. "
            "Remove its row from --json_out, and repeat the command later.",
            file=sys.stderr,
        )
    return {"cpu_idle": round(idle, 3), "cpu_stolen": round(stolen, 3)}
