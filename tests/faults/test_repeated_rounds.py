"""A worker is absent for a few steps of each `fit`, and the result is still that of plain Keras."""

import signal

import numpy as np
import pytest

CASES = {
    "one_device": [
        "state",
        "accumulation",
        "accumulation_with_all_reduces",
        "loss_scale",
        "eager",
        "two_updates",
        "own_data",
    ],
    "small_memory": ["memory", "memory_with_accumulation", "memory_without_passes"],
    "deferred": ["plain", "partly_applied", "killed"],
    "two_devices": ["xla"],
}
_ABSENT = {"warns": ["missing"]}
_KILLED = {"worker 2": -signal.SIGKILL}
JOBS = {
    "plain": {"workers": 0},
    "one_device": {"workers": 3, "arguments": {"cases": CASES["one_device"]}, **_ABSENT},
    "small_memory": {"workers": 3, "arguments": {"cases": CASES["small_memory"]}, **_ABSENT},
    "deferred": {
        "workers": 3,
        "arguments": {"cases": CASES["deferred"], "defers": True},
        "statuses": _KILLED,
    },
    "two_devices": {
        "workers": 3,
        "arguments": {"cases": CASES["two_devices"], "defers": True, "gpu_host": True},
        **_ABSENT,
    },
}
RUNS = [(job, case) for job, cases in CASES.items() for case in cases]


def _results(job, case):
    return [result[case] for result in job.results.values() if case in result]


def _log(job, case):
    return job.logs["worker 0"].split(f"CASE {case}\n")[1].split("CASE ")[0]


@pytest.mark.parametrize(("job_name", "case"), RUNS)
def test_the_weights_and_counters_are_those_of_one_process(jobs, plain, job_name, case):
    job = jobs[job_name]
    first, *others = _results(job, case)
    assert "worker 2 missed its heartbeats" in _log(job, case) or case == "killed"
    assert {other["sha256"] for other in others} == {first["sha256"]}
    assert (first["iterations"], first["left_out"]) == (plain[case]["iterations"], 0)
    for found, expected in zip(first["weights"], plain[case]["weights"], strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("job_name", "case"), RUNS)
def test_the_logs_count_each_example_once(jobs, plain, job_name, case):
    for result in _results(jobs[job_name], case):
        assert result["logs"] == {k: pytest.approx(v, 1e-4) for k, v in plain[case]["logs"].items()}


@pytest.mark.parametrize("case", ["memory", "memory_with_accumulation"])
def test_a_part_that_does_not_fit_takes_several_passes(jobs, case):
    assert "computes such a part in passes of at most 8" in _log(jobs["small_memory"], case)


def test_a_step_that_rules_out_passes_waits_for_the_absent_worker(jobs):
    assert "wait for any absent one" in _log(jobs["small_memory"], "memory_without_passes")
