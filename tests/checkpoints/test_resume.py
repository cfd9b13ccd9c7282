"""A job that resumes from any step ends with the result of an uninterrupted one."""

import re

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(900)

EPOCHS, STEPS = 3, 5
OTHER_ARGUMENTS = "the command-line arguments"
# The epochs and steps from which the same workers resume. Each costs a trace on every worker.
# test_preemption.py resumes "arrays" from an epoch's start, first step and last step.
POSITIONS = {
    # It comes first, because earlier steps of the job would hide an empty first pass.
    "unknown_length": [[1, STEPS], [2, 2]],
    "arrays": [[2, 3]],
    "callbacks": [[1, STEPS], [EPOCHS, 0]],
    "py_dataset": [[1, STEPS]],
    "noisy_py_dataset": [[2, 2]],
    "endless": [[1, 3]],
    "executions": [[1, 2]],
    "loop": [[1, STEPS], [2, 2]],
}
CASES = (*POSITIONS, "accumulation")


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    arguments = {"cases": CASES}
    return run_job(
        "resume.py", tmp_path_factory.mktemp("whole"), workers=2, arguments=arguments, seconds=400
    )


def resume(whole, directory, workers, positions, **more):
    arguments = {"cases": list(positions), "source": str(whole.directory), "positions": positions}
    # The backups are copies from a run with other arguments and other calls.
    options = {"seconds": 500, "environment": {"TF_SYNCDIST_ACCEPT_BACKUPS": "1"}}
    job = run_job("resume.py", directory, workers=workers, arguments=arguments | more, **options)
    changes = set(re.findall(r"\(changed: (.*?)\)", job.logs["worker 0"]))
    assert "is outdated" not in job.logs["worker 0"]
    assert changes and changes <= {OTHER_ARGUMENTS, f"{OTHER_ARGUMENTS} and an earlier `fit` call"}
    return job


@pytest.fixture(scope="module")
def resumed(whole, tmp_path_factory):
    return resume(whole, tmp_path_factory.mktemp("resumed"), 2, POSITIONS)


def assert_same_course(result, expected):
    assert result["iterations"] == expected["iterations"]
    assert result["batches"] == expected["batches"]
    assert result["history"].keys() == expected["history"].keys()
    for name, values in expected["history"].items():
        assert result["history"][name] == pytest.approx(values, rel=1e-4), name


def assert_equal_up_to_rounding(results, expected):
    for result in results:
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)
        assert_same_course(result, expected)


# This test comes first, so that `whole` and `resumed` do not share one test's time limit.
def test_one_process_resumes_without_creating_trained_batches_again(whole, tmp_path):
    positions = {"py_dataset": [[2, 1], [2, 4]], "accumulation": [[1, 2]], "callbacks": [[1, 2]]}
    positions["unknown_length"] = [[1, STEPS]]
    results = resume(whole, tmp_path, 0, positions).results[0]
    for case in positions:
        assert_equal_up_to_rounding(results[case], whole.results[0][case])
    early, late = results["py_dataset"]
    assert early["created"] - late["created"] == 3


@pytest.mark.parametrize("case", POSITIONS)
def test_the_same_workers_end_with_the_same_bits(whole, resumed, case):
    assert "may not be exact" not in resumed.logs["worker 0"]
    for expected, results in zip(whole.each(case), resumed.each(case), strict=True):
        for result in results:
            assert result["sha256"] == expected["sha256"]
            assert_same_course(result, expected)


def test_more_workers_differ_only_by_rounding(whole, tmp_path):
    job = resume(whole, tmp_path, 3, {"accumulation": [[1, 2]]})
    for results in job.each("accumulation"):
        assert_equal_up_to_rounding(results, whole.results[0]["accumulation"])


def test_backup_workers_keep_training_after_a_resume_at_the_end_of_a_pass(whole, tmp_path):
    job = resume(whole, tmp_path, 2, {"unknown_length": [[1, STEPS]]}, backup_workers=1)
    for (result,) in job.each("unknown_length"):
        assert result["iterations"] >= 2 * STEPS + STEPS // 2
