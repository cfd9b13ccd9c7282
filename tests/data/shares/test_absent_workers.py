"""One job has a slow worker, a lost worker and a divided source, and uses each example once."""

import re

import numpy as np
import pytest

pytestmark = pytest.mark.timeout(600)

COUNT, BATCH = 288, 12
LATER = ["cached", "py_dataset", "arrays"]
OPTIONS = {
    "worker_shares": "auto",
    "whole_batches": True,
    "min_workers": 1,
    "skip_lost_examples": True,
}
JOBS = {
    "fleet": {
        "workers": 3,
        "arguments": {
            "cases": ["resumed", "records", *LATER, "regularized", "endless"],
            "options": OPTIONS,
        },
        "statuses": {"worker 2": -9},
    }
}


def uses_in_steps(job, case):
    """Returns the weight of each example in each update."""
    return np.diff(job.common(case, "uses"), axis=0, prepend=0)


def test_a_job_resumes_in_a_pass_whose_shares_have_changed(job):
    messages = job.results[0]["resumed"]["messages"]
    assert re.search(r"from step 13 of epoch 1, by the .*after step 14", messages, re.DOTALL)
    np.testing.assert_allclose(job.common("resumed", "uses")[-1], 1, atol=1e-4)


def test_the_epoch_after_a_loss_has_each_example_once(job):
    steps = uses_in_steps(job, "records")
    np.testing.assert_allclose(steps[-COUNT // BATCH :].sum(axis=0), 1, atol=1e-4)
    messages = job.results[0]["records"]["messages"]
    assert re.search(r", 0\] from step 1 of epoch 2, without worker 2\. .* more memory", messages)


@pytest.mark.parametrize("case", LATER)
def test_later_fits_have_whole_batches_without_the_lost_worker(job, case):
    steps = uses_in_steps(job, case)
    assert set(steps.round().sum(axis=1)) == {BATCH}
    np.testing.assert_allclose(steps.reshape(-1, 8, COUNT).sum(axis=1)[:, :96], 1, atol=1e-4)
    fast, slow = job.each(case, "computed")
    assert slow < fast


def test_the_update_without_a_worker_is_that_of_plain_keras(job):
    for own in job.each("regularized"):
        for part in ("weights", "non_trainable_weights"):
            np.testing.assert_allclose(own["job"][part], own["plain"][part], atol=2e-5)
        np.testing.assert_allclose(own["job"]["logs"]["loss"], own["plain"]["logs"]["loss"], 1e-4)


def test_the_job_says_if_the_shares_cannot_follow_the_speeds(job):
    verdict = r"slow: worker 0 .*\n.* between passes, or never: remove `whole_batches`"
    assert re.search(verdict, job.logs["worker 0"])


def test_a_worker_decodes_what_it_computes(job):
    for own in job.each("records"):
        assert own["decoded"] <= 1.35 * own["computed"]
