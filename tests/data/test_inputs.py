"""Which worker is given which examples."""

from pathlib import Path

import numpy as np
import pytest

from ..multi_worker.harness import JobResult, run_job

pytestmark = pytest.mark.timeout(560)

EXAMPLES = list(range(50))
BATCHES = 7
JOBS = {"plain": {"program": "parts.py", "workers": 0, "arguments": {"plain": True}}}


def _epochs(rounds: list[list[list[int]]], steps: int) -> list[list[list[int]]]:
    """Joins what the workers were given in a round, and groups the rounds by epochs."""
    batches = [sum(pieces, []) for pieces in zip(*rounds, strict=True)]
    return [batches[i : i + steps] for i in range(0, len(batches), steps)]


def test_two_workers_share_every_batch(tmp_path: Path) -> None:
    job = run_job("inputs.py", tmp_path, workers=2)

    shuffled_early = ("early", "split", "py_dataset", "directory")
    shuffled = ("arrays", "sparse", "threads", "any_order", *shuffled_early)
    for name in shuffled:
        first, second = _epochs(job.each(name), BATCHES)
        for epoch in (first, second):
            # One pass over the data: every example once, in batches of the user's size.
            assert sorted(len(batch) for batch in epoch) == [2] + [8] * 6
            assert sorted(sum(epoch, [])) == EXAMPLES
        assert first != second, f"{name}: the same order in both epochs"
    (passed,) = _epochs(job.each("short_epochs"), BATCHES)
    assert sorted(sum(passed, [])) == EXAMPLES
    (epoch,) = _epochs(job.each("in_order"), BATCHES)
    assert sum(epoch, []) == EXAMPLES
    endless = _epochs(job.each("endless"), 5)
    assert sum(sum(endless, []), []) == (EXAMPLES * 2)[:80]
    (epoch,) = _epochs(job.each("unknown"), 5)
    assert sum(epoch, []) == EXAMPLES[:37]
    # A batch of fewer examples than its share would be: nobody is left without any.
    assert job.each("tiny") == [[[0]], [[1, 2]]]
    assert job.common("rounds") == len(shuffled) * 2 * BATCHES + 2 * BATCHES + 10 + 5 + 1


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> JobResult:
    folder = tmp_path_factory.mktemp("parts")
    return run_job("parts.py", folder, workers=3, seconds=500.0)


@pytest.mark.parametrize(
    "name",
    [
        "arrays",
        "default_size",
        "fewer_than_workers",
        "mapped_whole",
        "last_of_one",
        "accumulated",
        "several_steps",
        "generator",
        "train_on_batch",
    ],
)
def test_batches_that_workers_do_not_divide_train_as_in_one_process(
    parts: JobResult, plain: dict, name: str
) -> None:
    weights = parts.common(name, "weights")
    np.testing.assert_allclose(weights, plain[name]["expected"], rtol=1e-5, atol=1e-6)
    losses, accuracies = parts.common(name, "shown")
    if losses and len(losses) == 2:
        means = np.transpose(plain[name]["means"])
        np.testing.assert_allclose([losses, accuracies], means, rtol=1e-5)


@pytest.mark.parametrize("name", ["arrays", "last_of_one", "accumulated", "several_steps"])
def test_a_short_batch_is_counted_with_its_own_size(parts: JobResult, name: str) -> None:
    assert parts.common(name, "counted") == pytest.approx(2 * 26)
