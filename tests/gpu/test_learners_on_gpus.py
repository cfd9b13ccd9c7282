"""`ModelAveragingStrategy` trains each learner on its own GPU."""

import numpy as np
import pytest

from ..multi_worker import feature_checks
from ..multi_worker.feature_checks import AVERAGING
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

pytestmark = pytest.mark.slow

PROGRAM = feature_checks.PROGRAM
CASES = ["compiled", "uncompiled", "frozen", *feature_checks.FEATURES]
JOBS = {
    "one_worker": on_gpus(0, 2, cases={AVERAGING: CASES}),
    "two_workers": on_gpus(2, 2, cases={AVERAGING: CASES[:2]}),
}


@pytest.mark.parametrize("name", JOBS)
def test_the_second_gpu_computes_with_and_without_xla(jobs: Jobs, name: str) -> None:
    feature_checks.assert_trained(jobs[name], AVERAGING, "compiled")
    results = jobs[name].results[0][AVERAGING]
    compiled, uncompiled = results["compiled"], results["uncompiled"]
    assert compiled["xla_in_fit"] and not uncompiled["xla_in_fit"]
    np.testing.assert_allclose(compiled["weights"], uncompiled["weights"], atol=1e-4)
    activation_bytes = 8 * 1000 * 4 * 4
    assert uncompiled["temporary_bytes"] >= activation_bytes


@pytest.mark.parametrize("case", feature_checks.FEATURES)
def test_a_feature_works(jobs: Jobs, case: str) -> None:
    feature_checks.assert_feature_works(jobs["one_worker"], AVERAGING, case)


def test_a_frozen_layer_turns_xla_off(jobs: Jobs) -> None:
    feature_checks.assert_trained(jobs["one_worker"], AVERAGING, "frozen")
    messages = jobs["one_worker"].common(AVERAGING, "frozen", "messages")
    assert "learners on several devices share the variable" in messages
