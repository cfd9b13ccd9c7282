"""Workers share the order of their input, and nothing else that is random."""

import pytest

pytestmark = pytest.mark.timeout(560)

AS_IN_ONE_PROCESS = (
    "seeded_history",
    "finite_repeats",
    "cache_filled_on_the_chief",
    "distributed_in_each_epoch",
    "loop_in_a_function",
    "shuffling_generator",
)
# They come first, because they measure the peak memory of the process.
MEMORY = ("large_records", "windows_of_a_series")
VALID = (
    "endless_with_a_reading_callback",
    "two_readers_of_one_shuffle",
    "preview_of_a_distributed_dataset",
)
OTHERS = ("unrelated_pipeline", "eager_split", "python_draws", "auto_shard_off", "dataset_function")
WITH_MESSAGES = ("filter_behind_python_threads", "iterator_checkpoint", "different_seeds")
CASES = (*MEMORY, *OTHERS, *AS_IN_ONE_PROCESS, *VALID, *WITH_MESSAGES)
JOBS = {
    "workers": {"workers": 2, "arguments": {"cases": CASES}},
    "plain": {"workers": 0, "arguments": {"cases": (*MEMORY, *AS_IN_ONE_PROCESS)}},
    "averaging": {
        "workers": 2,
        "arguments": {
            "strategy": "ModelAveragingStrategy",
            "cases": ("seeded_history", "different_seeds"),
        },
    },
}


def _joined(pieces):
    return [sum(batch, []) for batch in zip(*pieces, strict=True)]


def _flat(batches):
    return sum(batches, [])


def _assert_epochs_are_new_permutations(batches, steps):
    epochs = [_flat(batches[start : start + steps]) for start in range(0, len(batches), steps)]
    assert all(sorted(epoch) == list(range(32)) for epoch in epochs)
    assert len(set(map(tuple, epochs))) == len(epochs) > 1


@pytest.mark.parametrize("case", AS_IN_ONE_PROCESS)
def test_the_batches_are_those_of_one_process_with_the_history_of_worker_0(job, plain, case):
    assert _joined(job.each(case)) == plain[case]


@pytest.mark.parametrize("case", VALID)
def test_other_readers_do_not_change_the_order(job, case):
    _assert_epochs_are_new_permutations(_joined(job.each(case)), 4)


def test_learners_read_every_example_once_after_reads_on_one_worker(jobs):
    _assert_epochs_are_new_permutations(_joined(jobs["averaging"].each("seeded_history")), 2)


@pytest.mark.parametrize("case", MEMORY)
def test_large_raw_elements_are_not_buffered(job, plain, case):
    assert max(job.each(case)) <= 1.2 * plain[case] + 100


def test_the_import_seeds_eager_operations_but_not_the_functions_of_datasets(job):
    assert all(sorted(order) == list(range(20)) != order for order in job.common("eager_split"))
    assert len(set(_flat(job.each("unrelated_pipeline")))) >= 31


def test_python_code_draws_other_numbers_on_each_worker_until_fit_returns(job):
    drawn = _flat(_flat(job.each("python_draws", "drawn")))
    assert len(set(drawn)) == len(drawn) == 62
    job.common("python_draws", "afterwards")


def test_workers_agree_on_a_filter_that_follows_parallel_python_code(job):
    numbers = _flat(_joined(job.each("filter_behind_python_threads", "seen")))
    assert numbers == sorted(set(numbers)) and len(numbers) == 48
    assert "different data" not in job.results[0]["filter_behind_python_threads"]["messages"]


def test_workers_with_their_own_data_shuffle_differently_unless_they_shard(job):
    first, second = job.each("auto_shard_off")
    assert first != second
    (first, first_shard), (second, second_shard) = job.each("dataset_function")
    assert first != second and first[:8] != first[8:]
    shards = _joined([first_shard, second_shard])
    assert sorted(_flat(shards[:4])) == sorted(_flat(shards[4:])) == list(range(64))


def test_saving_a_distributed_iterator_is_refused_with_an_alternative(job):
    assert "Save the number of steps instead" in job.common("iterator_checkpoint")


@pytest.mark.parametrize("name", ["workers", "averaging"])
def test_different_orders_fail_with_their_cause(jobs, name):
    message = jobs[name].results[0]["different_seeds"]
    assert "different orders of the same data on workers 0 and 1" in message
    assert "different seeds to `shuffle`" in message
    assert "workers 0 and 1" not in jobs[name].logs["worker 0"]
