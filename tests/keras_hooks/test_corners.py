"""Every way into Keras' training: alike on all workers, and as in one process."""

from typing import Any

import numpy as np
import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

STEPS = 8
# Case: how many runs it has.
CASES = {
    "named": 2 * STEPS,
    "dataset_steps": 15,
    "several_fits": 4 * STEPS,
    "compiled_again": STEPS + 1,
    "predicted_meanwhile": 2 * STEPS,
}
# Keras rounds steps_per_epoch=5 up to three times steps_per_execution=2.
ITERATIONS = {"dataset_steps": 18}
# Runs with an optimizer before the last one.
EARLIER = {"compiled_again": STEPS}
TOLERANCE = 1e-5  # Sums of float32 in another order, over 32 updates.


JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True}},
    "all_needed": {"workers": 2, "arguments": {"plain": False}},
}


@pytest.mark.parametrize("case", CASES)
def test_two_workers_end_as_one_process(
    case: str, plain: dict[str, Any], all_needed: JobResult
) -> None:
    all_needed.common(case, "weights_sha256")
    all_needed.common(case, "optimizer_sha256")
    expected = plain[case]
    assert all_needed.common(case, "iterations") == ITERATIONS.get(case, CASES[case])
    for weights in all_needed.each(case, "weights"):
        for received, value in zip(weights, expected["weights"], strict=True):
            np.testing.assert_allclose(received, value, atol=TOLERANCE)


@pytest.mark.parametrize("case", CASES)
def test_two_workers_have_the_logs_of_one_process(
    case: str, plain: dict[str, Any], all_needed: JobResult
) -> None:
    history = all_needed.common(case, "history")
    assert history.keys() == plain[case]["history"].keys()
    for name, values in plain[case]["history"].items():
        # Keras 3.16 weighs the loss of one of several outputs by the size of the batch, but that of
        # a smaller last batch as one example, so it depends on the number of replicas.
        of_one_output = name in ("kind_loss", "size_loss")
        tolerance = 1e-2 if of_one_output else 1e-4
        np.testing.assert_allclose(history[name], values, rtol=tolerance, err_msg=name)


@pytest.mark.parametrize("case", CASES)
def test_two_workers_count_every_run(case: str, all_needed: JobResult) -> None:
    runs = all_needed.common(case, "iterations") + EARLIER.get(case, 0)
    assert all_needed.common(case, "rounds") == runs
    assert all_needed.common(case, "contributed") == runs


def test_one_worker_alone_tests_and_predicts_batches(all_needed: JobResult) -> None:
    alone = all_needed.results[1]["alone"]
    assert alone["tested"] == pytest.approx(alone["accuracy"])
    assert alone["difference"] < 1e-5
