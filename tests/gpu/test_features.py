"""Ordinary Keras features work under each strategy on workers with one GPU."""

from pathlib import Path
from typing import Any

import pytest

from ..multi_worker import feature_checks
from ..multi_worker.feature_checks import AVERAGING, FEATURES, MIXING, SYNC
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

PROGRAM = feature_checks.PROGRAM
STRATEGIES = [SYNC, *MIXING]
# The last three strategies share `NonblockingStrategy`, so they divide the features among them.
CASES = {
    SYNC: [*FEATURES, "through_python"],
    AVERAGING: FEATURES,
    "AsyncStrategy": ["mixed_precision"],
    "ElasticAveragingStrategy": ["workflow"],
    "GossipStrategy": ["resumed"],
}
JOBS = {strategy: on_gpus(2, cases={strategy: cases}) for strategy, cases in CASES.items()}
JOBS |= {
    f"{strategy}-others": on_gpus(2, cases={strategy: others})
    for strategy, cases in CASES.items()
    if (others := [case for case in FEATURES if case not in cases])
}


def pairs(cases: list[str]) -> list[Any]:
    """Returns the parameters `job_name`, `strategy` and `case` for each strategy and case."""
    return [
        pytest.param(strategy, strategy, case)
        if case in CASES[strategy]
        else pytest.param(f"{strategy}-others", strategy, case, marks=pytest.mark.release)
        for strategy in STRATEGIES
        for case in cases
    ]


@pytest.mark.parametrize(("job_name", "strategy", "case"), pairs(FEATURES))
def test_a_feature_works(jobs: Jobs, job_name: str, strategy: str, case: str) -> None:
    feature_checks.assert_feature_works(jobs[job_name], strategy, case)


@pytest.mark.parametrize(("job_name", "strategy", "case"), pairs(["workflow"]))
def test_inference_is_compiled(jobs: Jobs, job_name: str, strategy: str, case: str) -> None:
    batches, results = 16, jobs[job_name].each(strategy, case)
    assert all(r["xla_in_evaluate"] == r["xla_in_predict"] == batches for r in results)
    training_steps = 2 * batches if strategy == SYNC else batches
    # Workers may divide the validation batches.
    assert sum(r["xla_in_fit"] for r in results) >= training_steps + batches


def test_validation_falls_back_if_xla_cannot_compile_it(jobs: Jobs) -> None:
    feature_checks.assert_trained(jobs[SYNC], SYNC, "through_python")
    messages = "".join(jobs[SYNC].each(SYNC, "through_python", "messages"))
    assert messages.count("the steps of `evaluate` are not compiled by XLA") == 1
    assert jobs[SYNC].common(SYNC, "through_python", "xla_in_fit") == 32


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_killed_worker_rejoins(tmp_path: Path, strategy: str) -> None:
    feature_checks.assert_survives_restart(tmp_path, strategy, gpus=1)
