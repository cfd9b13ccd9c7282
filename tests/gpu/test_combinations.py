"""Each feature of the table of combinations trains on GPUs as in plain Keras on one GPU."""

import pytest

from ..capabilities import cells
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

JOBS = {
    "plain": on_gpus(0, cases=cells.DEVICE_CASES),
    "gpus": on_gpus(2, 2, cases=cells.DEVICE_CASES, jit_compile="auto", repeats_warnings=True),
}


@pytest.mark.parametrize("name", cells.DEVICE_CASES)
def test_two_workers_with_two_gpus_each_equal_plain_keras(jobs: Jobs, name: str) -> None:
    cells.assert_trains_on_devices(jobs["gpus"], jobs["plain"], name)
