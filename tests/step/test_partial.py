"""A worker that is always slow contributes a part of its microbatches to every update."""

import numpy as np
import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

# As in the program.
MICROBATCHES = 4
BATCH_SIZE = 12
UPDATES = 8
RATE = 0.05


JOBS = {"partial": {"workers": 2}}


def examples() -> tuple[np.ndarray, np.ndarray]:
    random = np.random.RandomState(5)
    x = random.randn(BATCH_SIZE * MICROBATCHES * UPDATES, 4).astype("float32")[:, 1:]
    return x.astype(float), x @ np.array([1.0, -2.0, 0.5])


def test_an_update_is_the_mean_over_the_examples_that_were_used(job: JobResult) -> None:
    job.common("weights_sha256")
    updates = job.common("updates")
    used: list[list[int]] = [[] for _ in range(updates)]
    counts = np.zeros((updates, 2), int)
    for worker, computed in enumerate(job.each("computed")):
        for run, numbers in computed:
            used[run // MICROBATCHES] += numbers
            counts[run // MICROBATCHES, worker] += 1
    # Every worker is in every update, and the slow one left something out.
    assert counts.min() >= 1 and counts.max() == MICROBATCHES
    assert counts[:, 1].sum() < updates * MICROBATCHES
    x, y = examples()
    weights = np.zeros(3)
    for numbers in used:
        error = x[numbers] @ weights - y[numbers]
        weights -= RATE * 2 * (error @ x[numbers]) / len(numbers)
    assert job.common("weights") == pytest.approx(weights.tolist(), rel=1e-4, abs=1e-5)


def test_the_report_says_how_much_of_everybodys_work_was_used(job: JobResult) -> None:
    rounds = job.common("updates")
    for worker, share in enumerate(job.common("used_work")):
        computed = len(job.results[worker]["computed"])
        assert share == pytest.approx(computed / (rounds * MICROBATCHES))
        line = f"worker {worker} took part in all {rounds} steps with {100 * share:.0f} % of its"
        assert line in job.results[0]["report_text"]


def test_deterministic_warns_that_runs_will_differ(job: JobResult) -> None:
    assert "runs of this job will differ despite `deterministic=True`" in job.results[0]["messages"]
