"""A worker whose variables have come to differ is found, named and mended."""

import re

import pytest

from ...multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

# Case: the variable that is changed by hand.
CHANGED = {
    "kernel_of_0": "model/first/kernel",
    "slot_of_1": "first_kernel_momentum",
    "last_epoch": "model/first/kernel",
    "loop_of_1": "model/first/kernel",
}
RESULTS = ["result_of_1", "result_of_all"]

GIVEN = {
    "all_needed": {"backup_workers": 0, "only": [*CHANGED, *RESULTS, "rates", "nobody"]},
    "by_priority": {"backup_workers": 0, "priority": True, "only": RESULTS},
    "one_slow": {
        "backup_workers": 1,
        "pause_seconds": 0.05,
        "only": ["kernel_of_0"],
    },
}
JOBS = {
    name: {"workers": 2, "arguments": given, "warns": ["diverged"]} for name, given in GIVEN.items()
}


def _notices(job: JobResult, case: str) -> list[tuple[int, int, str]]:
    """Returns who has printed that it differs from whom, and in what, while a case ran."""
    found = []
    for worker in (0, 1):
        part = re.split(r"^case ", job.logs[f"worker {worker}"], flags=re.MULTILINE)
        (lines,) = [p for p in part if p.startswith(f"{case}\n")]
        for match in re.finditer(r"worker (\d) diverged from worker (\d) in '([^']*)'", lines):
            assert int(match[1]) == worker
            found.append((worker, int(match[2]), match[3]))
    return found


@pytest.mark.parametrize("case", CHANGED)
def test_worker_0_is_right_if_all_are_needed(case: str, all_needed: JobResult) -> None:
    ((who, whom, variable),) = _notices(all_needed, case)
    assert (who, whom) == (1, 0)
    assert variable.endswith(CHANGED[case])
    if case != "last_epoch":
        # After the epoch in which it was changed all is well again.
        all_needed.common(case, "second")
    all_needed.common(case, "weights_sha256")
    all_needed.common(case, "optimizer_sha256")
    if "slot" not in case:
        # Weights begin below 1, and 3 was added on one worker.
        assert (all_needed.common(case, "largest") > 2) == case.endswith("_of_0")


def test_rates_that_callbacks_set_after_a_batch_are_the_same(all_needed: JobResult) -> None:
    # Workers differ where the first ones are set, and from then on in no step any more.
    assert len(_notices(all_needed, "rates")) == 1
    assert len(set(all_needed.common("rates", "states"))) == 8
    all_needed.common("rates", "optimizer_sha256")


def test_a_slow_worker_is_mended_or_followed(one_slow: JobResult) -> None:
    case = "kernel_of_0"
    # Who is the first at the end of the epoch is right, also if it was the one that was changed.
    ((who, whom, variable),) = _notices(one_slow, case)
    assert {who, whom} == {0, 1}
    assert variable.endswith(CHANGED[case])
    one_slow.common(case, "weights_sha256")
    one_slow.common(case, "optimizer_sha256")


@pytest.mark.parametrize("case", RESULTS)
@pytest.mark.parametrize("name", ["all_needed", "by_priority"])
def test_other_results_are_mended_before_the_epoch_ends(name: str, case: str, jobs: Jobs) -> None:
    job = jobs[name]
    assert _notices(job, case) == []
    assert job.common(case, "updates") == 8
    job.common(case, "weights_sha256")
    job.common(case, "optimizer_sha256")
    # One of two has kept its own variables.
    assert case != "result_of_all" or job.common(case, "largest") > 2


def test_nothing_is_said_if_nothing_differs(all_needed: JobResult) -> None:
    assert _notices(all_needed, "nobody") == []
    all_needed.common("nobody", "weights_sha256")
