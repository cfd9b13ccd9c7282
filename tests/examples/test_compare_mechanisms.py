"""examples/compare_mechanisms.py trains both systems of a case. Speed is not checked.

The cases with four workers cost more CPU time, so only tests/commands runs the documented ones.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import forking_variables

EXAMPLE = Path(__file__).parents[2] / "examples" / "compare_mechanisms.py"


@pytest.mark.release
@pytest.mark.timeout(260)
def test_both_systems_learn_and_priorities_do_not_change_the_result() -> None:
    command = [sys.executable, EXAMPLE, "--case=priority_propagation", "--steps=25"]
    with worker_slots.reserved(2):
        done = subprocess.run(
            command, env=os.environ | forking_variables(), text=True, capture_output=True
        )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "Sleeps stand in for an accelerator" in output and "a link of 120 Mb/s" in output
    assert "after the first step" in output and re.search(r"^Speed-up: \d+\.\d\d\.", output, re.M)
    # The label, the test accuracy and the examples per update.
    fifo, priority = re.findall(r"^(\S+) +\d+\.\d +([01]\.\d{3}) +(\d+)$", output, re.M)
    assert (fifo[0], priority[0]) == ("FifoPropagation()", "PriorityPropagation()")
    assert float(fifo[1]) > 0.8 and float(priority[1]) > 0.8
    # On a busy machine, rounds can continue without a worker.
    if "missed its heartbeats" not in output:
        assert fifo[1:] == priority[1:] and fifo[2] == "96"
