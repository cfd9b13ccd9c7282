"""Workers share out the validation data of a fit, and get the metrics of all of it."""

import signal
from typing import Any

import pytest

from ...multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)

# By case: how many batches the validation data has, and how often it is computed.
DIVIDED = {
    "arrays": (11, 2),
    "split": (1, 2),
    "dataset": (11, 2),
    "unknown_length": (11, 2),
    "endless": (7, 2),
    "fewer_steps": (5, 1),
    "py_dataset": (11, 2),
    "py_dataset_of_threads": (11, 2),
    "several_steps": (11, 2),
    "steps_rounded_up": (8, 2),
    "eager": (11, 2),
    "dice": (11, 2),
    "own_step": (11, 2),
}
WHOLE = {
    "batch_callback": "a callback has a method `on_test_batch_begin`",
    "generator": "can be read only once",
    "own_logs": "`test_step` does not return exactly the model's metrics",
    "moving": "the variable 'moving/state' is not a metric's sum",
}
CASES = (*DIVIDED, *WHOLE, "shuffled")
# Plain Keras has the same metrics for these as for "dataset", so it computes them only once.
LIKE_DATASET = ("unknown_length", "py_dataset", "py_dataset_of_threads", "several_steps", "eager")
REFERENCES = [case for case in CASES if case not in LIKE_DATASET]
JOBS: dict[str, dict[str, Any]] = {
    "plain": {"workers": 0, "arguments": {"plain": True, "cases": REFERENCES}},
    "workers": {
        "workers": 2,
        "arguments": {"cases": (*CASES, "other_seeds", "doubled", "on_chief")},
    },
    "devices": {"workers": 2, "arguments": {"devices": 2, "cases": ["arrays"]}},
    "elastic": {"workers": 2, "arguments": {"options": {"elastic": True}, "cases": ["own_step"]}},
    "averaging": {
        "workers": 2,
        "arguments": {"strategy": "ModelAveragingStrategy", "cases": ["own_step"]},
    },
    "one_late": {
        "workers": 3,
        "arguments": {"options": {"backup_workers": 1, "min_workers": 2}, "cases": ["late"]},
    },
    "one_dies": {
        "workers": 2,
        "arguments": {"options": {"min_workers": 1}, "cases": ["dies"]},
        "statuses": {"worker 1": -signal.SIGKILL},
    },
}


def _same(logs: Any) -> Any:
    return [{k: pytest.approx(v, rel=1e-6, abs=1e-6) for k, v in each.items()} for each in logs]


@pytest.mark.parametrize("case", CASES)
def test_metrics_are_those_of_one_process(case: str, jobs: Jobs, plain: dict[str, Any]) -> None:
    expected = plain["dataset" if case in LIKE_DATASET else case]
    for logs in jobs["workers"].each(case, "logs"):
        assert logs == _same(expected["logs"])


def test_all_workers_get_the_same_bits(jobs: Jobs) -> None:
    for case in DIVIDED:
        jobs["workers"].common(case, "logs")


@pytest.mark.parametrize("case", DIVIDED)
def test_each_worker_computes_its_part(case: str, jobs: Jobs) -> None:
    batches, times = DIVIDED[case]
    found = [count for (count,) in jobs["workers"].each(case, "batches")]
    assert found == [(batches + 1) // 2 * times, batches // 2 * times]


@pytest.mark.parametrize("case", WHOLE)
def test_what_cannot_be_divided_is_computed_by_each_and_named_once(case: str, jobs: Jobs) -> None:
    job = jobs["workers"]
    first, second = job.each(case, "batches")
    assert first == second == jobs["plain"].common(case, "batches")
    assert job.logs["worker 0"].count(WHOLE[case]) == 1
    assert WHOLE[case] not in job.logs["worker 1"]


def test_the_order_stays_common_after_worker_0_alone_has_evaluated(jobs: Jobs) -> None:
    assert max(map(max, jobs["workers"].each("shuffled", "batches"))) <= 6 * 2


def test_another_order_on_each_worker_is_noticed(jobs: Jobs) -> None:
    assert all(first >= 11 * 2 for first, *_ in jobs["workers"].each("other_seeds", "batches"))
    assert jobs["workers"].logs["worker 0"].count("its order differs between workers") == 1


def test_weights_that_one_worker_has_for_a_while_are_its_own(
    jobs: Jobs, plain: dict[str, Any]
) -> None:
    own, usual = jobs["workers"].each("doubled", "logs")
    assert usual == _same(plain["dataset"]["logs"]) != own


def test_one_worker_alone_may_validate(jobs: Jobs, plain: dict[str, Any]) -> None:
    own, none = jobs["workers"].each("on_chief", "logs")
    assert own == _same(plain["dataset"]["logs"]) and none == [{}]


@pytest.mark.parametrize("job", ["devices", "elastic", "averaging"])
def test_other_jobs_do_so_too(job: str, jobs: Jobs, plain: dict[str, Any]) -> None:
    (case,) = JOBS[job]["arguments"]["cases"]
    assert jobs[job].common(case, "logs") == _same(plain[case]["logs"])


def test_a_late_worker_takes_over_what_the_others_have_come_to(
    jobs: Jobs, plain: dict[str, Any]
) -> None:
    assert jobs["one_late"].common("late", "logs") == _same(plain["dataset"]["logs"])
    # It computes a part if another one is late in the second epoch, or for long in the first.
    *_, (late,) = jobs["one_late"].each("late", "batches")
    assert late < 11 * 2


def test_the_part_of_a_lost_worker_is_computed_by_the_others(
    jobs: Jobs, plain: dict[str, Any]
) -> None:
    found = jobs["one_dies"].results[0]["dies"]
    assert found["logs"] == _same(plain["dataset"]["logs"])
    assert found["batches"] == [11 * 2]
