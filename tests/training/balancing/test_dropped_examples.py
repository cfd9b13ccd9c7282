"""With a fixed order and a permanent straggler, every example still reaches an update."""

import pytest

pytestmark = pytest.mark.timeout(600)

JOBS = {"backup": {"workers": 3}, "deadline": {"workers": 3, "arguments": {"deadline": True}}}


@pytest.mark.parametrize("case", ["arrays", "cached", "calls", "repeated", "unknown"])
@pytest.mark.parametrize("name", JOBS)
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


@pytest.mark.parametrize("name", JOBS)
def test_a_straggler_with_its_own_data_warns(jobs, name):
    warnings = [text.count("may never be trained") for text in jobs[name].each("own", "messages")]
    assert warnings == [0, 0, 1]
