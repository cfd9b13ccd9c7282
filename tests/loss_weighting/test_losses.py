"""Whatever a loss is, several replicas train with it as one process does on the whole batch."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)

CASES = (
    "mean",
    "reduction_none",
    "divided",
    "dice",
    "overlap",
    "pairs",
    "outputs",
    "own_divided",
    "own_share",
    "own_pair",
    "own_with_keras",
    "own_like_tensorflow",
    "own_reduced",
    "own_rule",
    "own_rule_eager",
    "own_sum",
    "own_mean_eager",
    "own_pairs",
    "own_anchors",
    "own_for_each",
)
# Where devices make a difference: what is added up over them, and what needs the whole batch.
ON_DEVICES = ("dice", "overlap", "outputs", "own_divided", "own_pairs")
ON_WORKERS = tuple(case for case in CASES if case == "overlap" or case not in ON_DEVICES)


JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "cases": CASES}},
    "workers": {"workers": 2, "arguments": {"plain": False, "cases": ON_WORKERS}},
    "devices": {"workers": 2, "arguments": {"plain": False, "cases": ON_DEVICES, "devices": 2}},
}


@pytest.mark.parametrize("case", ON_WORKERS)
@pytest.mark.core
def test_two_workers_train_as_one_process(case: str, jobs: Jobs) -> None:
    _check(case, jobs, "workers")


@pytest.mark.parametrize("case", ON_DEVICES)
def test_two_devices_of_each_worker_train_as_one_process(case: str, jobs: Jobs) -> None:
    _check(case, jobs, "devices")


def _check(case: str, jobs: Jobs, job: str) -> None:
    expected = jobs["plain"].results[0][case]
    for received in jobs[job].each(case):
        for ours, plain in zip(received["weights"], expected["weights"], strict=True):
            np.testing.assert_allclose(ours, plain, rtol=1e-4, atol=1e-6)
        if expected["evaluated"] is not None:
            np.testing.assert_allclose(received["evaluated"], expected["evaluated"], rtol=1e-4)
            for name, values in expected["history"].items():
                np.testing.assert_allclose(received["history"][name], values, rtol=1e-4)
