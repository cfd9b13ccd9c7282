"""A sample of the jobs in which a worker fails at one hook; see `multi_worker/fault_sweep.py`."""

import pytest

from ..multi_worker import fault_sweep
from ..multi_worker.fault_sweep import Case

pytestmark = pytest.mark.timeout(560)

CASES = {
    "restart_within_an_update": Case(
        (0, 1, "batch_begin", 1),
        "restart",
        accumulates=True,
        victim=0,
        reads_logs=False,
        own_log=True,
    ),
    "kill_with_a_deferred_update": Case((0, 0, "batch_end", 1), "kill", defers=True, own_log=True),
    "backup_within_an_update": Case(
        (0, 0, "batch_begin", 3), "kill_job", accumulates=True, reads_logs=False
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_weights_logs_and_decisions_are_those_of_plain_keras(name, tmp_path):
    assert not fault_sweep.differences_of(CASES[name], tmp_path)
