"""A mistake on one worker ends the job, instead of leaving the others to train on part of the data.

tests/simulated/test_fatal_errors.py has the cases in which the job continues.
"""

import pytest

JOBS = {
    mistake: {
        "workers": 2,
        "arguments": {"mistake": mistake},
        "statuses": {"worker 0": 1, "worker 1": 1},
    }
    for mistake in ("before_fit", "in_first_steps", "mismatch")
}


@pytest.mark.parametrize(
    ("mistake", "error"),
    [("before_fit", "FileNotFoundError"), ("in_first_steps", "`sys.exit` with: bad labels")],
)
def test_the_other_worker_exits_with_the_error(jobs, mistake, error):
    last_line = jobs[mistake].logs["worker 0"].splitlines()[-1]
    assert "RemoteError: The job ends because worker 1 has failed" in last_line
    assert error in last_line


def test_a_mismatch_ends_both_workers_whichever_is_rejected(jobs):
    logs = jobs["mismatch"].logs.values()
    assert all("Expected every worker to send the same" in log for log in logs)
    assert sum("RemoteError: The job ends" in log for log in logs) == 1
