"""State that training writes without an optimizer: statistics, and those of random generators."""

import itertools
from typing import Any

import numpy as np
import pytest

from ...multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

EPOCHS = 3
STEPS = 5
NOISES = ["dropout", "tf_generator", "tf_random"]


def of(workers: int, **arguments: float) -> dict[str, Any]:
    given = {"plain": not workers, "backup_workers": 0, "pause_seconds": 0.0}
    return {"workers": workers, "arguments": given | arguments}


JOBS = {"all_needed": of(2), "one_slow": of(3, backup_workers=1, pause_seconds=0.3), "plain": of(0)}


def test_statistics_are_averaged_after_each_epoch(all_needed: JobResult) -> None:
    assert all_needed.common("batch_norm", "computed") == [STEPS] * EPOCHS
    _check_averages(all_needed, averaged=(0, 1))


def test_averages_weigh_the_runs_that_a_worker_has_computed(one_slow: JobResult) -> None:
    # Worker 1's statistics come last, and are left out.
    _check_averages(one_slow, averaged=(0, 2))


def test_workers_compute_unequal_numbers_of_runs(one_slow: JobResult) -> None:
    """So that the weights matter; on a busy machine the one that pauses need not be the slowest."""
    first, _, pausing = (sum(c) for c in one_slow.each("batch_norm", "computed"))
    assert first > 0 and pausing > 0 and first != pausing


def test_averages_follow_the_data(all_needed: JobResult) -> None:
    start = all_needed.common("batch_norm", "start")
    (*_, last) = all_needed.common("batch_norm", "after")
    for before, after in zip(start, last, strict=True):
        assert np.all(np.abs(np.subtract(after, before)) > 1e-3)


@pytest.mark.parametrize("kind", NOISES)
def test_random_numbers_differ_between_workers_and_runs(kind: str, all_needed: JobResult) -> None:
    all_needed.common("noise", kind, "weights_sha256")
    # Before and after the weights of worker 0, seeds among them, were loaded.
    for part in ("first", "second"):
        seen = all_needed.each("noise", kind, part)
        assert [len(runs) for runs in seen] == [STEPS] * 2
        every = [run for runs in seen for run in runs]
        assert all(a != b for a, b in itertools.combinations(every, 2))


@pytest.mark.parametrize("kind", NOISES)
def test_initial_weights_are_those_of_one_process(
    kind: str, all_needed: JobResult, plain: dict[str, Any]
) -> None:
    assert all_needed.common("noise", kind, "initial") == plain["noise"][kind]["initial"]


# TensorFlow's generators have a stream for each replica of a strategy, also with one replica.
@pytest.mark.parametrize("kind", [n for n in NOISES if n != "tf_generator"])
def test_worker_0_has_the_random_numbers_of_one_process(
    kind: str, all_needed: JobResult, plain: dict[str, Any]
) -> None:
    assert all_needed.results[0]["noise"][kind]["first"] == plain["noise"][kind]["first"]


def test_synchronized_statistics_are_those_of_whole_batches(
    all_needed: JobResult, plain: dict[str, Any]
) -> None:
    expected = plain["synchronized"]
    all_needed.common("synchronized", "variables_sha256")
    # Sums of two halves differ from the sum of a whole in the last bits of a float32.
    for received in all_needed.each("synchronized", "weights"):
        for a, b in zip(received, expected["weights"], strict=True):
            np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5)
    history = all_needed.common("synchronized", "history")
    np.testing.assert_allclose(history["loss"], expected["history"]["loss"], rtol=1e-5)


def test_synchronized_statistics_need_all_workers(one_slow: JobResult) -> None:
    error = one_slow.common("synchronized_error")
    assert error.startswith("An all-reduce in the forward pass")
    assert "as in BatchNormalization(synchronized=True)" in error
    assert "Use backup_workers=0 without `cutoff`, or remove the all-reduce or" in error


def test_a_model_that_is_refused_leaves_the_strategy_as_it_was(one_slow: JobResult) -> None:
    one_slow.common("afterwards", "variables_sha256")
    assert np.all(np.isfinite(one_slow.common("afterwards", "history")["loss"]))


def _check_averages(job: JobResult, averaged: tuple[int, ...]) -> None:
    job.common("batch_norm", "weights_sha256")
    names = job.common("batch_norm", "statistics")
    after = job.common("batch_norm", "after")
    workers = [job.results[w]["batch_norm"] for w in averaged]
    for epoch in range(EPOCHS):
        weights = [w["computed"][epoch] for w in workers]
        for number, name in enumerate(names):
            values = [w["before"][epoch][number] for w in workers]
            # Averages are made in float64, and kept in float32.
            np.testing.assert_allclose(
                after[epoch][number],
                np.average(values, axis=0, weights=weights),
                rtol=1e-6,
                err_msg=f"{name} after epoch {epoch}",
            )
            assert not np.allclose(values[0], values[1], rtol=1e-3)
