"""Ordinary Keras features work with XLA on CPUs under the strategies that average models."""

from pathlib import Path

import pytest

from ..gpu.simulator import simulated_gpu
from ..multi_worker import comparison, feature_checks
from ..multi_worker.feature_checks import AVERAGING, FEATURES, MIXING
from ..multi_worker.harness import Jobs

PROGRAM = feature_checks.PROGRAM
if simulated_gpu.why_unavailable():
    CASES = dict.fromkeys(MIXING, FEATURES)
else:
    # gpu/test_features.py runs the other pairs, some of them only before a release.
    CASES = {AVERAGING: ["mixed_precision"], "AsyncStrategy": ["workflow"]}
JOBS = {name: {"workers": 2, "arguments": {"cases": {name: CASES[name]}}} for name in CASES}


@pytest.mark.slow("features")
@pytest.mark.parametrize(("strategy", "case"), comparison.pairs(CASES))
def test_a_feature_works(jobs: Jobs, strategy: str, case: str) -> None:
    feature_checks.assert_feature_works(jobs[strategy], strategy, case)


@pytest.mark.slow("restarts")
@pytest.mark.parametrize("strategy", JOBS)
def test_a_killed_worker_rejoins(tmp_path: Path, strategy: str) -> None:
    feature_checks.assert_survives_restart(tmp_path, strategy, gpus=0)
