"""Several exchanges in a run and updates by hand: nothing is left out where a round is over."""

from typing import Any

import numpy as np
import pytest

from ...multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

STEPS = 6
SLOW = 1
NOTICE = "executes the whole training function"

# What a worker says where it cannot replay; `None` where it replays, and has nothing to say.
OTHERWISE = "the step's all-reduces are not a fixed sequence of Keras optimizer calls"
WRITES = "the step also writes the variable "
EAGER = "the step runs eagerly"
# One for each way into training and for each reason.
CASES = {
    "gan-fit": None,
    "gan-eagerly": EAGER,
    "clipped-fit": WRITES,
    "every_third-fit": OTHERWISE,
    "by_hand-in_function": OTHERWISE,
}
# These end with a smaller batch. Where that is traced for itself, it is a site of its own, in which
# a worker has no earlier outputs and computes.
NESTED_CASES = ("nested-eagerly_anew", "nested_by_shape-in_function")
ALL_CASES = (*CASES, *NESTED_CASES)
# Where nobody is late: one for each way of exchanging.
TOGETHER = (
    "gan-fit",
    "clipped-fit",
    "every_third-fit",
    "by_hand-in_function",
    "nested-eagerly_anew",
)


LATE = {"plain": False, "backup_workers": 1, "slow": True, "only": ALL_CASES}
JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "only": TOGETHER}},
    "all_needed": {"workers": 2, "arguments": {"plain": False, "only": TOGETHER}},
    "one_slow": {"workers": 2, "arguments": LATE},
}


@pytest.mark.parametrize("case", ALL_CASES)
def test_workers_end_with_the_same_bits(one_slow: JobResult, case: str) -> None:
    one_slow.common(case, "everything_sha256")
    for received in one_slow.each(case):
        assert received["rounds"] == STEPS
        assert received["contributed"] + received["late"] + received["replayed"] == STEPS
    received = one_slow.results[SLOW][case]
    assert received["late"] + received["replayed"] > 0
    # Where each run is of another function, a worker never has earlier outputs.
    assert (received["replayed"] > 0) == (case != "nested-eagerly_anew")


@pytest.mark.parametrize("case", CASES)
def test_the_whole_function_is_executed_where_it_must_be(one_slow: JobResult, case: str) -> None:
    reason = CASES[case]
    notices = _notices(one_slow, SLOW, case)
    assert len(notices) == (reason is not None), notices
    assert all(f"because {reason}" in n for n in notices)
    # The other worker is seldom behind, and then says the same.
    others = _notices(one_slow, 0, case)
    assert len(others) <= len(notices)


@pytest.mark.parametrize("case", NESTED_CASES)
def test_every_trace_says_it_once(one_slow: JobResult, case: str) -> None:
    for worker in one_slow.results:
        # A whole batch and a smaller one.
        assert len(_notices(one_slow, worker, case)) <= 2


@pytest.mark.parametrize("case", TOGETHER)
def test_all_workers_together_end_as_one_process(
    plain: dict[str, Any], all_needed: JobResult, case: str
) -> None:
    all_needed.common(case, "everything_sha256")
    for received in all_needed.each(case):
        assert received["contributed"] == received["rounds"] == STEPS
        for value, expected in zip(received["values"], plain[case]["values"], strict=True):
            # Gradients of halves of a batch are rounded before they are added, and up to six
            # updates of values around 1 amplify that.
            np.testing.assert_allclose(value, expected, rtol=1e-5, atol=2e-6)


def test_nobody_speaks_where_nobody_is_late(all_needed: JobResult) -> None:
    assert not any(NOTICE in log for log in all_needed.logs.values())


def test_cases_differ_in_what_they_end_with(plain: dict[str, Any]) -> None:
    """What a case does besides has an effect, so that leaving it out would be seen."""
    values = {case: found["values"] for case, found in plain.items()}
    gan = np.concatenate([np.ravel(v) for v in values["gan-fit"][:8]])
    for case in ("clipped-fit", "every_third-fit"):
        other = np.concatenate([np.ravel(v) for v in values[case][:8]])
        assert np.max(np.abs(gan - other)) > 0.01
    for critic in values["clipped-fit"][4:8]:
        assert np.max(np.abs(critic)) <= np.float32(0.2)
    # The counter and the critic's iterations, and those of the generator.
    assert values["every_third-fit"].count(STEPS) == 2
    assert values["every_third-fit"].count(STEPS / 3) == 1


def _notices(job: JobResult, worker: int, case: str) -> list[str]:
    log = job.logs[f"worker {worker}"]
    section = log.partition(f"== {case}\n")[2].partition("== ")[0]
    return [line for line in section.splitlines() if NOTICE in line]
