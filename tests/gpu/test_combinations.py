"""Each feature of the table of combinations trains on GPUs as in plain Keras on one GPU."""

import pytest

from ..capabilities import cells
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

# One case for each way in which a step's devices communicate, or in which XLA gives way.
MAIN_CASES = [
    "masked_loss",
    "contrastive_loss",
    "synchronized_normalization",
    "whole_batch_metric",
    "changed_gradients",
    "ragged_input",
    "adam",
    "sparse_adagrad",
    "scaled_accumulation",
    "resumed",
]
OTHER_CASES = [name for name in cells.DEVICE_CASES if name not in MAIN_CASES]
_OPTIONS = {"jit_compile": "auto", "repeats_warnings": True}
JOBS = {
    "plain": on_gpus(0, cases=MAIN_CASES),
    "gpus": on_gpus(2, 2, cases=MAIN_CASES, **_OPTIONS),
    "plain-others": on_gpus(0, cases=OTHER_CASES),
    "gpus-others": on_gpus(2, 2, cases=OTHER_CASES, **_OPTIONS),
}


@pytest.mark.parametrize("name", MAIN_CASES)
def test_two_workers_with_two_gpus_each_equal_plain_keras(jobs: Jobs, name: str) -> None:
    cells.assert_trains_on_devices(jobs["gpus"], jobs["plain"], name)


@pytest.mark.release
@pytest.mark.parametrize("name", OTHER_CASES)
def test_the_other_features_equal_plain_keras_too(jobs: Jobs, name: str) -> None:
    cells.assert_trains_on_devices(jobs["gpus-others"], jobs["plain-others"], name)
