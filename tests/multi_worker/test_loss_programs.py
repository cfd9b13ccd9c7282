"""Ordinary programs with nonlinear losses or changed gradients train as in one process."""

import numpy as np
import pytest

pytestmark = pytest.mark.timeout(560)

EXACT = (
    "mean",
    "masks",
    "masks_eager",
    "clipped",
    "clipped_embedding",
    "sharpness_aware",
    "gradient_penalty",
    "layer_with_batch_mean",
    "state_in_loss",
    "moving_sum",
    "python_counter",
    "functions_eagerly",
)
JOBS = {"workers": {"workers": 2, "arguments": {"cases": (*EXACT, "untraceable", "noise")}}}


def assert_equals_plain_keras(result):
    np.testing.assert_allclose(result["change"], result["plain"]["change"], rtol=1e-3, atol=1e-6)
    for name, values in result["plain"]["history"].items():
        np.testing.assert_allclose(result["history"][name], values, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("case", EXACT)
def test_the_result_is_that_of_plain_keras_without_a_warning(jobs, case):
    chief, other = jobs["workers"].each(case)
    assert_equals_plain_keras(chief)
    assert chief["change"] == other["change"]
    assert "docs/keras.md" not in chief["messages"]


@pytest.mark.parametrize("case", ["mean", "clipped", "noise"])
def test_the_step_has_a_single_all_reduce(jobs, case):
    assert jobs["workers"].common(case, "exchanges") == 1


def test_a_step_that_cannot_be_traced_gives_its_loss_the_global_batch(jobs):
    chief, _ = jobs["workers"].each("untraceable")
    assert_equals_plain_keras(chief)
    assert chief["messages"].count("cannot be traced") == 1


def test_gradient_noise_keeps_its_variance_and_is_the_same_on_all_workers(jobs):
    change = jobs["workers"].common("noise", "change")
    # The mean of two workers' noise would have 0.14.
    assert np.std(change) == pytest.approx(0.2, rel=0.1)
