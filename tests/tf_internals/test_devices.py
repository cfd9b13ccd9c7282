"""Several devices per worker: the same results as one process, on every copy of every worker."""

from importlib.metadata import version
from typing import Any

import numpy as np
import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

STEPS = 6
RUNS = {"whole": STEPS, "own": STEPS}  # All others are fits of two epochs.
SLOW = 1
# Gradients of parts of a batch are rounded before they are added, and those of float16 to 11 bits.
TOLERANCES = {"sgd": 2e-6, "float16": 5e-3, "whole": 2e-6, "own": 2e-6}
# The statistics of a part differ from those of the whole, too.
WITH_SLOW_WORKER = ("normalised",)


TOGETHER = {"plain": False, "devices": 2, "only": list(TOLERANCES)}
SLOW_ONE = {"backup_workers": 1, "pause_seconds": 0.1, "only": WITH_SLOW_WORKER}
JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "devices": 1, "only": list(TOLERANCES)}},
    "all_needed": {"workers": 2, "arguments": TOGETHER},
    "one_slow": {"workers": 2, "arguments": TOGETHER | SLOW_ONE},
}


@pytest.mark.parametrize("case", TOLERANCES)
def test_all_devices_of_all_workers_end_alike(all_needed: JobResult, case: str) -> None:
    _check_alike(all_needed, case)
    for received in all_needed.each(case):
        assert received["contributed"] == received["rounds"] == RUNS.get(case, 2 * STEPS)


@pytest.mark.parametrize("case", TOLERANCES)
def test_the_result_is_that_of_one_process(
    all_needed: JobResult, plain: dict[str, Any], case: str
) -> None:
    for received in all_needed.each(case):
        for value, expected in zip(received["weights"], plain[case]["weights"], strict=True):
            np.testing.assert_allclose(value, expected, rtol=0, atol=TOLERANCES[case])


@pytest.mark.parametrize("case", ["sgd", "float16"])
def test_the_logs_are_those_of_one_process(
    all_needed: JobResult, plain: dict[str, Any], case: str
) -> None:
    history = all_needed.common(case, "history")
    expected = plain[case]["history"]
    assert history.keys() == expected.keys()
    # One example more or less is 1 / 192 of the accuracy.
    near = {"rtol": 1e-5, "atol": 1e-6} if case != "float16" else {"rtol": 0.01, "atol": 0.006}
    for name, values in history.items():
        np.testing.assert_allclose(values, expected[name], err_msg=name, **near)


def test_the_loss_scale_is_that_of_one_process(
    all_needed: JobResult, plain: dict[str, Any]
) -> None:
    assert all_needed.common("float16", "scale") == plain["float16"]["scale"]


@pytest.mark.parametrize(
    "step, ways",
    [
        ("traced", ["added", "subtracted", "added_to_value", "assigned"]),
        ("mixed", ["added", "subtracted"]),
        ("eager", ["added", "subtracted", "added_to_value", "assigned"]),
    ],
)
def test_a_summed_weight_counts_each_example_once(
    all_needed: JobResult, step: str, ways: list[str]
) -> None:
    for counts in all_needed.each("counted"):
        assert {way: counts[step][way] for way in ways} == dict.fromkeys(ways, 2 * STEPS * 32)
    assert "computes the whole batch" not in all_needed.logs["worker 0"]


def test_a_weight_with_an_aggregation_leaves_other_state_exact(all_needed, plain) -> None:
    for value, expected in zip(all_needed.common("centered"), plain["centered"], strict=True):
        np.testing.assert_allclose(value, expected, rtol=0, atol=2e-6)


def test_batches_are_cut_into_as_many_parts_as_there_are_replicas(all_needed: JobResult) -> None:
    for case in ("whole", "own"):
        # Sums over the devices of a worker.
        assert all_needed.common(case, "examples") == [16] * STEPS


def test_metrics_of_a_loop_are_those_of_one_process(
    all_needed: JobResult, plain: dict[str, Any]
) -> None:
    for case in ("whole", "own"):
        assert all_needed.common(case, "accuracy") == pytest.approx(
            plain[case]["accuracy"], abs=1e-6
        )


def test_each_worker_evaluates_and_predicts_everything(all_needed: JobResult) -> None:
    for received in all_needed.each("sgd"):
        assert received["evaluated"]["loss"] == pytest.approx(received["computed_loss"], rel=1e-5)
        np.testing.assert_allclose(received["predicted"], received["computed"], atol=1e-5)


def test_what_several_devices_cannot_do_is_refused(all_needed: JobResult) -> None:
    keras = tuple(map(int, version("keras").split(".")[:2]))
    for message in all_needed.each("refused", "ema"):
        if keras >= (3, 16):
            assert message == "there was no error"
        else:
            assert "requires one device per worker" in message and "Received: 2 devices" in message


@pytest.mark.parametrize("case", WITH_SLOW_WORKER)
def test_a_slow_worker_ends_with_the_same_bits(one_slow: JobResult, case: str) -> None:
    _check_alike(one_slow, case)
    for received in one_slow.each(case):
        assert (
            received["contributed"] + received["late"] + received["replayed"]
            == (received["rounds"])
        )
        assert received["rounds"] == RUNS.get(case, 2 * STEPS)
    assert one_slow.results[SLOW][case]["replayed"] > 0


def test_a_slow_worker_replays(one_slow: JobResult) -> None:
    assert not any("executes the whole" in log for log in one_slow.logs.values())


def _check_alike(job: JobResult, case: str) -> None:
    job.common(case, "weights_sha256")
    job.common(case, "optimizer_sha256")
    if case not in RUNS:
        job.common(case, "statistics_sha256")
        job.common(case, "history")
    for received in job.each(case):
        assert received["devices_alike"]
        assert received["copies"] == [2]
