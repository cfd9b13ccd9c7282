"""Per-worker data of unequal length is trained completely, and weighted as in one process."""

import collections

import pytest

pytestmark = pytest.mark.timeout(560)

BATCH, EPOCHS, SHARDS = 8, 2, (range(10), range(10, 37))
EXAMPLES = [*SHARDS[0], *SHARDS[1]]
OF_FUNCTION = [
    "function",
    "function, unknown length",
    "function, short epochs",
    "function, executions",
    "function, XLA",
    "resumed early",
    "resumed late",
]
# The last one has no own data, but its length is unknown too.
LOOPS = ["loop", "loop, two steps", "loop, traced", "loop, OFF", "loop, shared"]
CASES = {
    "default": [*OF_FUNCTION, "OFF", "FILE", *LOOPS],
    "devices": ["function", "OFF", "loop"],
    "cutoff": ["function", "OFF"],
}
JOBS = {
    "default": {"workers": 2, "arguments": {"cases": CASES["default"]}},
    "devices": {"workers": 2, "arguments": {"cases": CASES["devices"], "gpu_host": True}},
    "cutoff": {"workers": 2, "arguments": {"cases": CASES["cutoff"], "cutoff": True}},
}
EACH = [(job, case) for job, cases in CASES.items() for case in cases]


def global_batches():
    """Returns the examples of each step: the next half batch of each worker that has one."""
    half = BATCH // 2
    starts = range(0, max(map(len, SHARDS)), half)
    return [[i for shard in SHARDS for i in shard[start : start + half]] for start in starts]


@pytest.mark.parametrize(("job", "case"), [one for one in EACH if one[0] != "cutoff"])
def test_each_epoch_uses_each_example_once(jobs, job, case):
    uses = collections.Counter(i for update in jobs[job].common(case, "updates") for i, _ in update)
    assert uses == dict.fromkeys(EXAMPLES, EPOCHS * (2 if "two steps" in case else 1))


@pytest.mark.parametrize("case", CASES["cutoff"])
def test_a_job_with_a_cutoff_reads_all_examples_too(jobs, case):
    updates = jobs["cutoff"].common(case, "updates")
    assert {i for update in updates for i, _ in update} == {*EXAMPLES}


@pytest.mark.parametrize(("job", "case"), [one for one in EACH if one[0] != "cutoff"])
def test_the_examples_of_an_update_have_the_weight_of_one_process(jobs, job, case):
    for update in jobs[job].common(case, "updates"):
        # `fit` averages over the examples. The loops divide by the global batch size.
        size = BATCH if case.startswith("loop") else len(update)
        assert [weight for _, weight in update] == pytest.approx([1 / size] * len(update), abs=1e-4)


@pytest.mark.parametrize(
    ("job", "case"), [*(("default", case) for case in OF_FUNCTION), ("devices", "function")]
)
def test_a_step_takes_the_next_batch_of_each_replica(jobs, job, case):
    batches = [[i for i, _ in update] for update in jobs[job].common(case, "updates")]
    assert batches == EPOCHS * global_batches()


@pytest.mark.parametrize("job", ["default", "devices"])
def test_a_loop_that_only_counts_or_evaluates_sees_exactly_its_own_examples(jobs, job):
    assert jobs[job].each("loop", "batches") == [3, 7]
    assert jobs[job].each("loop", "evaluated") == [3 * EPOCHS * 2, 3 * EPOCHS * 5]
