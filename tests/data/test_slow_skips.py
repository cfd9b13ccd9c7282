"""Skipping input counts as progress, so a resume reaches its position after any time."""

import pytest

from tf_syncdist.cluster.hung_process import HUNG_STATUS

pytestmark = pytest.mark.timeout(400)

# For each case, how often it must use every example.
USES = {"generator": 1, "dataset": 1, "py_dataset": 1, "py_dataset limited": 2}
JOBS = {
    "slow": {"workers": 2, "arguments": {"cases": list(USES)}},
    "stuck": {
        "workers": 2,
        "arguments": {"cases": ["stuck"]},
        "statuses": {"worker 0": 1, "worker 1": HUNG_STATUS},
    },
}


@pytest.mark.parametrize("case", USES)
def test_a_resume_is_exact_although_one_worker_skips_for_several_timeouts(jobs, case):
    assert jobs["slow"].common(case) == [USES[case]]


def test_only_a_limit_of_the_user_ends_the_skipping(jobs):
    chief, slow = jobs["slow"].logs.values()
    assert chief.count("has taken over 2 s") == chief.count("has taken over") == 1
    assert chief.count("resuming") == len(USES)
    assert "skipping input that the job has trained on" in slow
    assert "different data" not in chief + slow


def test_a_worker_whose_skipping_stops_is_evicted(jobs):
    assert "worker 1 is evicted and exits" in jobs["stuck"].logs["worker 1"]
