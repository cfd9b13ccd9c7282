"""On a network, the default overlaps communication with computation, and changes no result."""

import re

import numpy as np
import pytest

pytestmark = pytest.mark.timeout(560)

STEPS = 12
DEFERRED = ["random_masked", "unknown_length", "compiled"]
NOT_DEFERRED = ["optimizer_state", "clipnorm", "loss_scaling", "two_updates"]
UNCOMPILED = sorted({*DEFERRED, *NOT_DEFERRED, "python_read"} - {"compiled"})

JOBS = {
    "default": {"workers": 2, "arguments": {"one_core": True}},
    "serial": {"workers": 2, "arguments": {"serial": True}},
}


@pytest.mark.parametrize("case", UNCOMPILED)
def test_the_schedule_changes_no_bit(case, jobs):
    for name in ("weights_sha256", "optimizer_sha256", "loss", "seen"):
        assert jobs["default"].common(case, name) == jobs["serial"].common(case, name), name
    assert 0 < jobs["default"].common(case, "layered") < STEPS
    assert np.isfinite(jobs["default"].common(case, "sample")).all()


@pytest.mark.parametrize("case", DEFERRED)
def test_updates_are_deferred_even_on_one_core(case, jobs):
    for result in jobs["default"].results.values():
        # Input is read ahead, so its end may be known a few steps early.
        missing = result[case]["layered"] - result[case]["deferred"]
        assert result[case]["deferred"] > 0 and (case == "unknown_length" or not missing)


@pytest.mark.parametrize("case", NOT_DEFERRED)
def test_an_update_that_cannot_be_deferred_is_not(case, jobs):
    # The function that reads the optimizer's state is traced after the first step.
    assert jobs["default"].common(case, "deferred") <= (case == "optimizer_state")


@pytest.mark.parametrize("case", [*UNCOMPILED, "compiled"])
def test_a_late_worker_can_replay_the_same_steps(case, jobs):
    default, serial = (jobs[name].common(case, "unlike_replay") for name in JOBS)
    assert default == serial


def test_a_python_function_that_reads_weights_ends_the_deferral(jobs):
    assert 0 < jobs["default"].common("python_read", "deferred") <= 4


def test_scaled_gradients_are_sent_before_the_overflow_check(jobs):
    assert jobs["default"].common("loss_scaling", "all_reduces") == 1
    assert jobs["serial"].common("loss_scaling", "all_reduces") == 2
    assert 0 < jobs["default"].common("loss_scaling", "updates") < STEPS
    for job in (jobs["default"], jobs["serial"]):
        assert job.common("loss_scaling", "trained") == job.common("loss_scaling", "updates")


def test_segments_compute_what_a_single_function_does(jobs):
    default, serial = jobs["default"], jobs["serial"]
    assert default.common("compiled", "segments") >= 6
    assert serial.common("compiled", "segments") == 0
    default.common("compiled", "weights_sha256")
    for name in ("sample", "loss"):
        found, expected = (job.common("compiled", name) for job in (default, serial))
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-5)


def test_the_default_says_nothing_about_its_choice(jobs):
    for log in jobs["default"].logs.values():
        messages = "\n".join(line for line in log.splitlines() if line.startswith("tf_syncdist:"))
        for text in ("overlap", "not compiled", "resynchronizing", "propagation"):
            assert text not in messages


def switched_off(job, case):
    log = job.logs["worker 0"].partition(f"begins: {case}\n")[2].partition("begins: ")[0]
    assert "switched off" not in job.logs["worker 1"]
    return re.findall(r"switched off: (.*)\. That affects only the speed", log)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("random_masked", ""),
        ("compiled", ""),
        ("unknown_length", "divided input, because every worker runs `filter("),
        ("optimizer_state", "deferred updates, because a tf.function outside"),
        ("python_read", "deferred updates, because Python code that runs during a step"),
        ("clipnorm", "deferred updates, because `global_clipnorm`"),
        ("loss_scaling", "deferred updates, because loss scaling"),
        ("two_updates", "deferred updates, because the step has several updates"),
    ],
)
def test_one_line_names_what_the_model_has_switched_off(case, expected, jobs):
    lines = switched_off(jobs["default"], case)
    assert [line[: len(expected)] for line in lines] == [expected] * bool(expected), lines


def test_one_line_names_what_the_options_have_switched_off(jobs):
    assert switched_off(jobs["serial"], "random_masked") == [
        "overlap with the backward pass, because `propagation` has `overlap=False`; "
        "deferred updates, because `propagation` is a `FifoPropagation`"
    ]
    assert not switched_off(jobs["serial"], "clipnorm")
