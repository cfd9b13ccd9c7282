"""Ordinary programs with nonlinear losses or changed gradients train as in one process."""

import re

import numpy as np
import pytest

pytestmark = pytest.mark.timeout(560)

EXACT = (
    "mean",
    "masks",
    "masks_eager",
    "clipped",
    "clipped_embedding",
    "clipped_watched",
    "weight_gradient_penalty",
    "sharpness_aware",
    "gradient_penalty",
    "layers_with_batch_sums",
    "state_in_loss",
    "state_in_update",
    "moving_sum",
    "python_counter",
    "functions_eagerly",
    "scaled_loss",
    "ctc",
)
# Steps that change the scale of their gradients, or compute them without `tape.gradient`.
EXACT_SOURCES = (
    "divided_afterwards",
    "divided_afterwards_eager",
    "by_hand",
    "signs_by_hand",
    "symbolic",
    "contractive",
    "clipped_per_example",
    "summed_jacobian",
    "summed_jacobian_eager",
    "normalized_jacobian",
)
MAPPED = ("vectorized_map", "map_fn")
COMPARED = (*EXACT, *EXACT_SOURCES, *MAPPED, "untraceable", "jacobian_of_root")
JOBS = {
    "plain": {"workers": 0, "arguments": {"cases": COMPARED, "plain": True}},
    "workers": {"workers": 2, "arguments": {"cases": (*EXACT, "untraceable", "noise")}},
    "sources": {
        "workers": 2,
        "arguments": {"cases": (*EXACT_SOURCES, *MAPPED, "jacobian_of_root", "private_sgd")},
    },
}


def assert_equals_plain_keras(result, expected):
    np.testing.assert_allclose(result["change"], expected["change"], rtol=1e-3, atol=1e-6)
    for name, values in expected["history"].items():
        np.testing.assert_allclose(result["history"][name], values, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("case", [*EXACT, *EXACT_SOURCES])
def test_the_result_is_that_of_plain_keras_without_a_warning(jobs, plain, case):
    chief, other = jobs["workers" if case in EXACT else "sources"].each(case)
    assert_equals_plain_keras(chief, plain[case])
    assert chief["change"] == other["change"]
    assert "docs/keras.md" not in chief["messages"]


@pytest.mark.parametrize("case", ["mean", "clipped", "noise"])
def test_the_step_has_a_single_all_reduce(jobs, case):
    assert jobs["workers"].common(case, "exchanges") == 1


def test_a_step_that_cannot_be_traced_is_not_divided(jobs, plain):
    chief, _ = jobs["workers"].each("untraceable")
    assert_equals_plain_keras(chief, plain["untraceable"])
    assert chief["messages"].count("cannot be traced") == 1


@pytest.mark.parametrize("case", MAPPED)
def test_a_step_with_gradients_in_a_map_is_not_divided(jobs, plain, case):
    chief, _ = jobs["sources"].each(case)
    assert_equals_plain_keras(chief, plain[case])
    assert "computes the whole batch" in chief["messages"]


def test_a_jacobian_through_a_batch_reduction_is_not_divided_and_names_its_line(jobs, plain):
    chief, _ = jobs["sources"].each("jacobian_of_root")
    assert_equals_plain_keras(chief, plain["jacobian_of_root"])
    assert re.search(r"whole batch.* derivative at \S+gradient_sources.py:\d+", chief["messages"])


@pytest.mark.parametrize(("job", "case"), [("workers", "noise"), ("sources", "private_sgd")])
def test_gradient_noise_keeps_its_variance_and_is_the_same_on_all_workers(jobs, job, case):
    change = jobs[job].common(case, "change")
    # The mean of two workers' noise would have 0.14.
    assert np.std(change) == pytest.approx(0.2, rel=0.1)
