"""The gate's job: a default `fit` of each strategy, on two workers with a GPU each."""

import pytest

from ..multi_worker import feature_checks
from ..multi_worker.harness import JobResult
from .gpu_jobs import on_gpus

PROGRAM = feature_checks.PROGRAM
STRATEGIES = [feature_checks.SYNC, *feature_checks.MIXING]
JOBS = {"default": on_gpus(2, cases=dict.fromkeys(STRATEGIES, ["default"]))}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_default_fit_trains_with_xla(job: JobResult, strategy: str) -> None:
    feature_checks.assert_trained(job, strategy, "default")
    steps = 32 if strategy == feature_checks.SYNC else 16
    assert job.common(strategy, "default", "xla_in_fit") == steps
