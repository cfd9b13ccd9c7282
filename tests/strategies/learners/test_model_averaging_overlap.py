"""Model averaging: sums travel while learners compute (Crossbow's overlap)."""

from pathlib import Path

import pytest

from ...multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(300)


def test_a_slow_network_costs_no_time_where_computing_takes_longer(tmp_path: Path) -> None:
    # Some 240 ms for 800 kB there and back, and steps of 400 ms; both wait without a core.
    arguments = {"pause_seconds": 0.4, "gbps": 0.055}
    job = run_job("averaging_overlap.py", tmp_path, workers=2, arguments=arguments)
    for found in job.each():
        compute, exchange, both = (found[name] for name in ("compute", "exchange", "both"))
        assert compute > 0.4 and exchange > 0.1
        # One after the other would take all of both; half of the exchange is for a busy machine.
        assert both < compute + exchange / 2, found
