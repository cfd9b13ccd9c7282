"""A worker exits cleanly although its input pipeline is still running."""

import pytest

from ..multi_worker.harness import run_job


@pytest.mark.parametrize("devices", [1, 2])
@pytest.mark.parametrize("dropped", [True, False], ids=["dropped", "kept"])
def test_the_worker_exits_cleanly(devices, dropped, tmp_path):
    arguments = {"devices": devices, "dropped": dropped}
    job = run_job("busy_input_at_exit.py", tmp_path, workers=0, arguments=arguments)
    assert job.common("finished")
    assert "Traceback" not in job.logs["worker 0"]
