"""A step's all-reduces do not depend on the shape of a worker's own part of the batch."""

import pytest

from ..multi_worker import comparison

pytestmark = pytest.mark.timeout(400)

CASES = {
    2: (
        "every_remainder",
        "two_steps_at_once",
        "on_batches",
        "custom_loop",
        "own_all_reduce",
        "squeezed_loss",
        "branches_on_size",
        "changed_unreadable",
        "long_fit",
        "chief_traces_prediction",
        "gradient_needs_size",
        "independent_functions",
    ),
    3: ("any_length",),
}
JOBS = comparison.jobs_for(CASES)


@pytest.mark.parametrize(("workers", "case"), comparison.pairs(CASES))
def test_weights_and_logs_are_those_of_plain_keras(jobs, workers, case):
    comparison.assert_equals_plain_keras(jobs, workers, case)
