"""Input that is provably wrong fails all workers. A correct script is repaired or left alone."""

import numpy as np
import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(560)

BATCH, COUNT = 24, 240
LENGTHS, ORDER = "must read the same training data", "different orders of the same data"
WRONG = {
    "one example less": (LENGTHS, "sources of length 239 on worker 1"),
    "fewer steps": (LENGTHS, "sources of length 190 on worker 1"),
    "missing file": (LENGTHS, "sources of length 3 on worker 1", "missing"),
    "truncated file": (LENGTHS,),
    "truncated file, endless": (LENGTHS, "bytes on worker 1"),
    "one record less": (LENGTHS, "on worker 1"),
    "shorter generator": (LENGTHS, "9 batches on worker 0"),
    "unsorted files": (ORDER, "Sort"),
    "one example less, generator": (LENGTHS, "239 examples on worker 1"),
    "unseeded split": (ORDER, "same seed"),
    "own shuffle, PyDataset": (ORDER,),
    "own shuffle, generator": (ORDER,),
    "own shuffle, cached": (ORDER,),
    "own shard": (ORDER, "`shard` index", "distribute_datasets_from_function"),
    "distributed": (ORDER,),
    "same data": ("workers 0 and 1 the same batches", "input_pipeline_id"),
    "same data, shuffled": ("workers 0 and 1 the same examples",),
    "same data, augmented": ("workers 0 and 1 the same examples",),
    "same data, OFF": ("workers 0 and 1 the same",),
}
REPAIRED = [
    "permuted arrays",
    "permuted pipeline",
    "own seeds",
    "samples between fits",
    "samples, generator",
    "samples, on_epoch_end",
    "samples, on_epoch_begin",
]
CORRECT = ["augmented", "sampled", "sampled, finite", "sampled, own data", "synthetic", "constant"]
CORRECT += ["sampled, threads"]
CASES = [*REPAIRED, "samples between splits", *WRONG, *CORRECT]
JOBS = {"all": {"workers": 2, "arguments": {"cases": CASES}}}


def batches(job, case):
    return [[i for i, _ in update] for update in job.common(case, "updates")]


@pytest.mark.parametrize("case", WRONG)
def test_all_workers_raise_the_cause_and_the_remedy(jobs, case):
    error = jobs["all"].common(case, "error")
    assert [part for part in WRONG[case] if part not in error] == [], error


@pytest.mark.parametrize("case", REPAIRED)
def test_each_epoch_of_a_repaired_input_uses_each_example_once(jobs, case):
    epochs = np.reshape(batches(jobs["all"], case), (-1, COUNT))
    assert len(epochs) >= 2
    assert (np.sort(epochs) == np.arange(COUNT)).all()


def test_the_order_is_that_of_one_process_which_draws_the_samples(jobs):
    generator, expected = np.random.RandomState(0), []
    for _ in range(2):
        expected += np.sort(generator.permutation(COUNT).reshape(-1, BATCH)).tolist()
        generator.rand(700)
    assert batches(jobs["all"], "samples between fits") == expected


def test_a_split_is_that_of_one_process_which_draws_the_samples(jobs):
    generator, expected = np.random.RandomState(0), []
    for _ in range(2):
        expected += np.sort(generator.permutation(COUNT)[: 2 * BATCH].reshape(-1, BATCH)).tolist()
        generator.rand(700)
    assert batches(jobs["all"], "samples between splits") == expected


def test_a_repaired_input_gets_no_warning(jobs):
    log = jobs["all"].logs["worker 0"].partition(f"case: {next(iter(WRONG))}")[0]
    assert "different data" not in log


@pytest.mark.parametrize("case", CORRECT)
def test_random_augmentation_and_sampling_are_no_error(jobs, case):
    assert len(jobs["all"].common(case, "updates")) >= 2 * COUNT // BATCH


@pytest.mark.parametrize(
    ("case", "cause"), [("loop, same data", "the same batches"), ("loop, truncated file", LENGTHS)]
)
def test_a_custom_loop_fails_too(tmp_path, case, cause):
    statuses = {"worker 0": 1, "worker 1": 1}
    job = run_job(
        "wrong_input.py", tmp_path, workers=2, arguments={"cases": [case]}, statuses=statuses
    )
    assert all(cause in log for log in job.logs.values())
