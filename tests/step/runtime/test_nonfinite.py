"""Contributions that are not finite are kept out of the rounds, or end their worker."""

import pytest

from ...multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

# As in the program.
STEPS = 12
ALL = [2, 3, 3]
CASES = ["graph", "accumulation"]


JOBS = {name: {"workers": 3, "arguments": {"nonfinite": name}} for name in ("drop", "error")}
JOBS["error"]["statuses"] = {"worker 1": 1}


@pytest.mark.parametrize("case", CASES)
def test_weights_stay_finite_and_equal(jobs: Jobs, case: str) -> None:
    job = jobs["drop"]
    job.common(case, "weights_sha256")
    assert job.common(case, "finite")
    assert job.common(case, "moved") > 1e-3
    for result in job.each(case):
        assert result["contributed"] + result["late"] + result["replayed"] == result["rounds"]


@pytest.mark.parametrize(
    "case, updates, nonfinite",
    [
        ("graph", STEPS, ALL),
        # Each of the two runs of an update spoils it: 0 and 1, 2 and 3, 4 and 5, 8 and 9.
        ("accumulation", STEPS // 2, [0, 4, 0]),
    ],
)
def test_what_is_kept_back_is_counted(
    jobs: Jobs, case: str, updates: int, nonfinite: list[int]
) -> None:
    job = jobs["drop"]
    assert job.common(case, "updates") == updates
    assert job.each(case, "nonfinite") == nonfinite
    assert job.each(case, "late") == nonfinite


def test_the_service_counts_alike_and_the_report_says_so(jobs: Jobs) -> None:
    job = jobs["drop"]
    totals = [sum(r[c]["nonfinite"] for c in CASES) for r in job.each()]
    for report in job.each("report"):
        assert [w["nonfinite"] for w in report["workers"]] == totals
    assert job.each("local", "nonfinite") == totals
    for text in job.each("report_text"):
        _, *of_workers, examples = text.splitlines()
        for total, line in zip(totals, of_workers, strict=True):
            assert f"withheld gradients with NaN or Inf in {total}" in line
        assert examples.startswith("training has left out ") and " not finite" in examples


def test_an_error_names_the_variable_and_the_others_go_on(jobs: Jobs) -> None:
    job: JobResult = jobs["error"]
    assert sorted(job.results) == [0, 2]
    assert job.common("error", "rounds") == STEPS
    job.common("error", "weights_sha256")
    assert job.common("error", "finite")
    last = job.logs["worker 1"].strip().splitlines()[-1]
    assert "NonFiniteGradientError" in last
    assert "of all-reduce 0 in step 5 on worker 1" in last
    assert "variable 'embedding" in last
