"""XLA compiles the forward and backward pass of several workers, and all end with equal bits."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)

STRATEGIES = {
    "all_needed": [
        *("compiled", "uncompiled", "loop", "masked", "masked_uncompiled"),
        *("through_python", "on_worker_1", "afterwards"),
    ],
    "late": ["compiled"],
}


JOBS = {
    name: {"workers": 2, "arguments": {"strategy": name, "cases": cases}}
    for name, cases in STRATEGIES.items()
}


def test_a_late_worker_replays_compiled_steps(jobs: Jobs) -> None:
    job = jobs["late"]
    assert job.common("compiled", "compiled") is True
    job.common("compiled", "sha256")
    assert job.results[1]["replayed"] > 0


def test_compiled_steps_train_as_uncompiled_ones(jobs: Jobs) -> None:
    job = jobs["all_needed"]
    assert job.common("compiled", "compiled") is True
    assert job.common("uncompiled", "compiled") is False
    assert job.common("compiled", "said") == []
    job.common("compiled", "sha256")
    for name in ("weights", "loss", "mae", "tested"):
        pairs = zip(job.common("compiled", name), job.common("uncompiled", name), strict=True)
        for value, wanted in pairs:
            np.testing.assert_allclose(value, wanted, rtol=1e-3, atol=1e-4)


def test_words_that_are_not_masked_are_counted_in_the_whole_batch(jobs: Jobs) -> None:
    job = jobs["all_needed"]
    assert job.common("masked", "compiled") is True and "docs/keras" not in job.logs["worker 0"]
    for name in ("weights", "loss"):
        pairs = zip(job.common("masked", name), job.common("masked_uncompiled", name), strict=True)
        for value, wanted in pairs:
            np.testing.assert_allclose(value, wanted, rtol=1e-5, atol=1e-6)


def test_in_a_loop_gradients_are_compiled(jobs: Jobs) -> None:
    assert jobs["all_needed"].common("loop", "compiled") is True
    jobs["all_needed"].common("loop", "sha256")


@pytest.mark.parametrize(
    ("case", "worker", "reason"),
    [
        ("through_python", 0, "outside"),
        ("on_worker_1", 1, "through_python"),
        ("afterwards", 0, "bias' after the update"),
    ],
)
def test_what_cannot_be_compiled_is_compiled_on_no_worker(
    case: str, worker: int, reason: str, jobs: Jobs
) -> None:
    job = jobs["all_needed"]
    assert job.common(case, "compiled") is False
    job.common(case, "sha256")
    said = job.each(case, "said")
    assert len(said[worker]) == 1 and reason in said[worker][0], said
    assert said[1 - worker] == []
