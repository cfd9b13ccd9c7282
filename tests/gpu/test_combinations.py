"""Each feature of the table of combinations trains on GPUs as in plain Keras on one GPU."""

import pytest

from tf_syncdist.training.capabilities.combinations import FEATURES, Effect

from ..multi_worker import comparison
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

CASES = [*FEATURES, "adam", "sparse_adagrad", "scaled_accumulation", "executions", "resumed"]
JOBS = {
    "plain": on_gpus(0, cases=CASES),
    "gpus": on_gpus(2, 2, cases=CASES, jit_compile="auto", repeats_warnings=True),
}


@pytest.mark.parametrize("name", CASES)
def test_two_workers_with_two_gpus_each_equal_plain_keras(jobs: Jobs, name: str) -> None:
    trained, plain = jobs["gpus"], jobs["plain"].results[0][name]
    assert not trained.results[0][name].get("error")
    # Rounding to float8 amplifies the last bits.
    tolerance = 2e-2 if name == "float8" else 2e-5
    comparison.assert_same_state(trained, name, plain, tolerance)
    comparison.assert_same_logs(trained, name, plain, tolerance)
    messages = comparison.warnings_of(trained, name)
    is_slower = name in FEATURES and FEATURES[name].compiled is Effect.SLOWER
    assert any("not compiled by XLA" in text for text in messages) == is_slower, messages
