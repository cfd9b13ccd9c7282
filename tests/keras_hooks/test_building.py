"""The strategy asks nothing of a model that plain Keras does not ask."""

import numpy as np
import pytest

from ..multi_worker import comparison

pytestmark = pytest.mark.timeout(400)

EXACT = (
    "no_call",
    "no_call_eager",
    "part_of_batch",
    "head_for_training",
    "late_head",
    "output_in_list",
    "unpacks_output",
    "unseeded_random",
    "kept_on_chief",
    "eager_loops",
    "teacher",
    "caught_error",
    "new_constraint",
    "new_regularizer",
)
WARNED = ("untraceable", "lazy_optimizer", "lazy_optimizer_eager", "hidden_teacher")
WARNED += ("constant_size", "stateful")
FAILING = ("one_example", "squeezed_labels", "other_mistake")
JOBS = comparison.jobs_for({2: (*EXACT, *WARNED, *FAILING)})


@pytest.mark.parametrize("case", EXACT)
def test_weights_and_logs_are_those_of_plain_keras(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 2, case)


@pytest.mark.parametrize("case", WARNED)
def test_steps_with_a_warning_train_as_in_plain_keras(jobs, plain, case):
    np.testing.assert_allclose(jobs["2"].common(case, "weights"), plain[case]["weights"], atol=1e-5)


def test_a_variable_that_an_eager_step_hides_is_reported(jobs):
    (warning,) = comparison.warnings_of(jobs["2"], "hidden_teacher")
    assert "kernel', which could not be found before the step" in warning


def test_workers_draw_different_numbers_from_a_generator_that_the_step_creates(jobs):
    first, second = jobs["2"].each("unseeded_random", "drawn")
    assert len(set(first + second)) == 8


@pytest.mark.parametrize("case", ["constant_size", "stateful"])
def test_a_step_with_a_constant_batch_size_is_not_divided(jobs, case):
    (message,) = comparison.warnings_of(jobs["2"], case)
    assert "computes the whole batch" in message and "constant batch size" in message


@pytest.mark.parametrize("case", ["one_example", "squeezed_labels"])
def test_a_squeezed_batch_of_one_example_is_explained(jobs, case):
    error = jobs["2"].common(case, "error")
    assert "`squeeze` without an axis" in error and "constant" not in error


def test_another_shape_error_is_not_blamed_on_the_batch_size(jobs):
    for error in jobs["2"].each("other_mistake", "error"):
        assert "Dimensions must be equal" in error and "global batch" not in error
