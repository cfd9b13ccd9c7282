"""Ordinary Keras features work under each strategy on workers with one GPU."""

from pathlib import Path

import pytest

from ..multi_worker import feature_checks
from ..multi_worker.feature_checks import FEATURES, MIXING, SYNC
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

PROGRAM = feature_checks.PROGRAM
CASES = {SYNC: [*FEATURES, "through_python"]} | dict.fromkeys(MIXING, FEATURES)
JOBS = {strategy: on_gpus(2, cases={strategy: cases}) for strategy, cases in CASES.items()}


@pytest.mark.parametrize("case", FEATURES)
@pytest.mark.parametrize("strategy", JOBS)
def test_a_feature_works(jobs: Jobs, strategy: str, case: str) -> None:
    feature_checks.assert_feature_works(jobs[strategy], strategy, case)


@pytest.mark.parametrize("strategy", JOBS)
def test_inference_is_compiled(jobs: Jobs, strategy: str) -> None:
    batches, results = 16, jobs[strategy].each(strategy, "workflow")
    assert all(r["xla_in_evaluate"] == r["xla_in_predict"] == batches for r in results)
    training_steps = 2 * batches if strategy == SYNC else batches
    # Workers may divide the validation batches.
    assert sum(r["xla_in_fit"] for r in results) >= training_steps + batches


def test_validation_falls_back_if_xla_cannot_compile_it(jobs: Jobs) -> None:
    feature_checks.assert_trained(jobs[SYNC], SYNC, "through_python")
    messages = "".join(jobs[SYNC].each(SYNC, "through_python", "messages"))
    assert messages.count("the steps of `evaluate` are not compiled by XLA") == 1
    assert jobs[SYNC].common(SYNC, "through_python", "xla_in_fit") == 32


@pytest.mark.slow
@pytest.mark.parametrize("strategy", JOBS)
def test_a_killed_worker_rejoins(tmp_path: Path, strategy: str) -> None:
    feature_checks.assert_survives_restart(tmp_path, strategy, gpus=1)
