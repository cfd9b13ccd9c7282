"""Simulated jobs on spot machines that come and go as in a public trace."""

import random

import pytest

from . import spot_traces
from .spot import replay

MACHINES, HOURS, SPEEDUP = 8, 8.0, 120.0


@pytest.mark.release
@pytest.mark.parametrize(("seed", "has_notice"), [(0, True), (1, False)])
def test_a_job_uses_the_time_of_machines_that_come_and_go(seed: int, has_notice: bool) -> None:
    dice = random.Random(seed)
    counts = spot_traces.part([], MACHINES, 0.0, HOURS, dice)
    changes = spot_traces.changes(counts, MACHINES, SPEEDUP, dice)
    result, used = replay(seed, MACHINES, changes, has_notice)
    assert not result.wrong, (seed, result.wrong)
    # The trace is so fast that each machine is there for two minutes only.
    assert used > 0.6, (seed, used)
