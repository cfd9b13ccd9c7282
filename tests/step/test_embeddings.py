"""Sparse embedding updates equal dense ones, and allocate nothing of the table's size."""

import numpy as np
import pytest

pytestmark = pytest.mark.timeout(900)

ALL = ["sgd", "adagrad", "clipped", "decay", "scaled", "rmsprop"]
CASES = {
    "all_needed": ALL,
    "priority": ["adagrad"],
    "elastic": ["adagrad"],
}
REPLAYED = ["adagrad"]
JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "only": [*ALL, "out_of_range"]}},
    "all_needed": {"workers": 2, "arguments": {"only": [*ALL, "out_of_range"]}},
    "priority": {"workers": 2, "arguments": {"priority": True, "only": CASES["priority"]}},
    "elastic": {
        "workers": 2,
        "arguments": {"options": {"elastic": True, "pieces": 4}, "only": CASES["elastic"]},
    },
    "one_slow": {"workers": 2, "arguments": {"backup_workers": 1, "only": REPLAYED}},
}


@pytest.mark.parametrize(("kind", "case"), [(k, c) for k, cases in CASES.items() for c in cases])
def test_the_weights_equal_those_of_dense_updates(jobs, plain, kind, case):
    job = jobs[kind]
    job.common(case, "weights_sha256")
    job.common(case, "optimizer_sha256")
    np.testing.assert_allclose(job.common(case, "weights"), plain[case]["weights"], atol=1e-6)


@pytest.mark.parametrize("case", REPLAYED)
def test_a_slow_worker_replays_to_the_same_bits(one_slow, case):
    one_slow.common(case, "weights_sha256")
    one_slow.common(case, "optimizer_sha256")
    assert one_slow.results[1][case]["replayed"] > 0


@pytest.mark.parametrize("kind", [*CASES, "one_slow"])
def test_no_job_falls_back_to_a_slower_path(jobs, kind):
    for log in jobs[kind].logs.values():
        for fallback in ("diverged", "whole training function", "deferred updates"):
            assert fallback not in log


@pytest.mark.parametrize(
    ("kind", "case"), [("all_needed", "sgd"), *((kind, "adagrad") for kind in [*CASES, "one_slow"])]
)
def test_a_step_does_not_copy_the_table(jobs, plain, kind, case):
    assert max(jobs[kind].each(case, "tables_allocated")) < 0.5 < plain[case]["tables_allocated"]


@pytest.mark.parametrize("kind", CASES)
def test_the_chief_explains_once_that_rows_are_summed(jobs, kind):
    logs = jobs[kind].logs.values()
    assert [log.count("one summed gradient per embedding row") for log in logs] == [1, 0]


def test_an_id_out_of_range_fails_as_in_plain_keras(all_needed, plain):
    for message in (plain["out_of_range"], *all_needed.each("out_of_range")):
        assert "= 5 is not in [0, 5)" in message
