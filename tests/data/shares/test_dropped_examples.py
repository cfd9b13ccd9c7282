"""With a fixed order and a permanent straggler, every example still reaches an update."""

import pytest

from ...multi_worker import comparison

pytestmark = pytest.mark.timeout(600)

# test_division.py checks the rotation for many lengths, with and without backup workers.
CASES = {"backup": ["repeated", "arrays", "unknown"], "deadline": ["repeated", "cached", "calls"]}
JOBS = {
    "backup": {"workers": 3, "arguments": {"cases": [*CASES["backup"], "one_batch", "own"]}},
    "deadline": {"workers": 3, "arguments": {"cases": CASES["deadline"], "deadline": True}},
}


@pytest.mark.parametrize(("name", "case"), comparison.pairs(CASES))
def test_no_example_is_dropped_forever(jobs, name, case):
    updates = jobs[name].results[0][case]["updates"]
    assert {example for update in updates for example in update} == set(range(30))
    assert not any("may never be" in text for text in jobs[name].each(case, "messages"))


def test_an_update_holds_no_example_twice_if_the_length_is_unknown(jobs):
    result = jobs["backup"].results[0]["unknown"]
    assert [len(update) for update in result["updates"] if update] == [6] * 12
    assert "a pass has only 2/3 as many steps" in result["messages"]


def test_backup_workers_warn_if_a_step_reads_the_only_batch_twice(jobs):
    results = jobs["backup"].results[0]
    warned = [case for case in results if "more batches than" in results[case]["messages"]]
    assert warned == ["one_batch"]


def test_a_straggler_with_its_own_data_warns(jobs):
    messages = jobs["backup"].each("own", "messages")
    assert [text.count("may never be trained") for text in messages] == [1, 0, 0]
    assert "worker 2 is too late for most steps" in messages[0]
