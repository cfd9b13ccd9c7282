"""`strategy.evaluate` and `strategy.predict` return plain Keras' results on every worker."""

import signal
from typing import Any

import pytest

from ...multi_worker.harness import JobResult, Jobs


def job(workers: int, groups: str, **arguments: Any) -> dict[str, Any]:
    statuses = {f"worker {arguments['kill'][1]}": -signal.SIGKILL} if "kill" in arguments else {}
    arguments["groups"] = groups.split()
    return {"workers": workers, "arguments": arguments, "statuses": statuses}


JOBS = {
    "sync": job(
        2, "arrays inputs outputs undivided errors one_sided trained killed", kill=["predict", 1]
    ),
    "backup": job(3, "arrays trained killed", options={"backup_workers": 1}, kill=["evaluate", 2]),
    "elastic": job(2, "arrays trained", options={"elastic": True, "pieces": 3, "min_workers": 2}),
    "averaging": job(2, "arrays", strategy="ModelAveragingStrategy"),
    "devices": job(2, "arrays", devices=2),
    "alone": job(0, "arrays"),
}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Jobs:
    return Jobs("inference.py", tmp_path_factory, JOBS)


def both(*cases: str) -> list[str]:
    return [f"{method} {case}" for case in cases for method in ("evaluate", "predict")]


def check_divided(result: JobResult, case: str) -> None:
    computed, batches = result.each(case, "computed"), result.common(case, "batches")
    assert sum(computed) == batches
    assert max(computed) < batches or batches == 1
    result.common(case, "metrics")


@pytest.mark.parametrize("name", JOBS)
def test_every_call_returns_the_result_of_plain_keras(jobs: Jobs, name: str) -> None:
    for results in jobs[name].results.values():
        cases = {case: found for case, found in results.items() if isinstance(found, dict)}
        assert cases
        assert not {case: found for case, found in cases.items() if found["difference"]}


@pytest.mark.parametrize(
    "case",
    [
        *both("arrays", "one batch", "dataset", "steps", "PyDataset", "generator", "executions"),
        *both("progress bar", "without retracing", "after errors", "in fit", "trained"),
        "evaluate weighted",
        "predict nested",
        "predict lengths",
        "predict chunks",
    ],
)
def test_each_batch_is_computed_once(jobs: Jobs, case: str) -> None:
    check_divided(jobs["sync"], case)


@pytest.mark.parametrize("case", both("alone before fit", "alone in fit"))
def test_a_call_that_the_others_skip_does_not_block_the_job(jobs: Jobs, case: str) -> None:
    assert jobs["sync"].each(case, "computed") == jobs["sync"].each(case, "batches")


@pytest.mark.parametrize("name", ["backup", "elastic"])
@pytest.mark.parametrize("case", both("arrays"))
def test_backup_and_elastic_workers_take_batches(jobs: Jobs, name: str, case: str) -> None:
    check_divided(jobs[name], case)
    assert all(jobs[name].each(case, "computed"))


@pytest.mark.parametrize(
    ("name", "case", "reason"),
    [
        ("sync", "predict stateful", "recurrent layers with `stateful=True`"),
        ("sync", "predict random", "the model draws random numbers"),
        ("sync", "predict callback", "the callback LambdaCallback"),
        ("sync", "evaluate last value", "the variable"),
        *(("sync", case, "the workers read different batches") for case in both("shuffled")),
        *(("sync", case, "the workers' models differ") for case in both("other weights")),
        ("sync", "predict other setting", "the workers' models differ"),
        ("sync", "evaluate other loss", "the workers' models differ"),
        *(("averaging", case, "only `SyncReplicasStrategy`") for case in both("arrays")),
    ],
)
def test_an_undivided_call_says_why(jobs: Jobs, name: str, case: str, reason: str) -> None:
    result = jobs[name]
    assert result.each(case, "computed") == result.each(case, "batches")
    assert f"`strategy.{case.split()[0]}`, because {reason}" in result.logs["worker 1"]


@pytest.mark.parametrize(
    ("case", "error"),
    [
        ("bad id", "InvalidArgumentError"),
        ("no scope", "ValueError: The first argument of `strategy.evaluate`"),
        ("large arrays", "MemoryError: The predictions do not fit"),
        ("endless", "MemoryError: The predictions do not fit"),
    ],
)
def test_bad_input_raises_on_every_worker(jobs: Jobs, case: str, error: str) -> None:
    assert [text[: len(error)] for text in jobs["sync"].each(case)] == [error, error]


def test_one_workers_exception_does_not_stop_the_others(jobs: Jobs) -> None:
    assert "a broken disk" in jobs["sync"].results[1]["own error"]
    assert jobs["sync"].results[0]["predict beside an error"]["difference"] == ""


def test_the_survivors_replace_a_killed_worker(jobs: Jobs) -> None:
    assert jobs["sync"].results[0]["predict killed"]["computed"] == 11
    first, second = (jobs["backup"].results[worker]["evaluate killed"] for worker in (0, 1))
    assert first["difference"] == second["difference"] == ""


def test_an_elastic_job_has_one_replica_for_each_piece(jobs: Jobs) -> None:
    assert jobs["elastic"].common("replicas") == 3
