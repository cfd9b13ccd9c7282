"""A log that is computed from metrics has plain Keras' value, whatever its key or axis is."""

import pytest

from ...multi_worker import comparison

CASES = ("renamed", "renamed_eager", "on_batch", "along_batch", "along_batch_eager")
JOBS = comparison.jobs_for({2: (*CASES, "mixed")})


@pytest.mark.parametrize("case", CASES)
def test_logs_are_those_of_plain_keras(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 2, case)


def test_a_log_that_mixes_a_metric_with_the_batch_warns(jobs):
    (warning,) = comparison.warnings_of(jobs["2"], "mixed")
    assert "'both' combines a metric's result" in warning
