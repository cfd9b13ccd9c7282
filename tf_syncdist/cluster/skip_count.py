"""Counts how often this process has advanced while it skips input.

Heartbeats report the count, so that the job treats skipping as progress; see
`control/hang_detector.py`. It is global, because any thread of any input may skip.
"""

import math
import time
from typing import NamedTuple


class SkipCount(NamedTuple):
    """The number of advances, and the time of the last one."""

    advances: int = 0
    advanced_at: float = -math.inf


_count = SkipCount()


def advance() -> None:
    global _count
    _count = SkipCount(_count.advances + 1, time.monotonic())


def current() -> SkipCount:
    return _count
