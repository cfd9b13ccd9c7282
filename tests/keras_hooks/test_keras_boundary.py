"""Metrics, unusual weights and other libraries' wrappers give the results of one process."""

import pytest

pytestmark = pytest.mark.timeout(1200)

ON_DEVICES = ("metrics_without_a_gather", "custom_metrics", "python_metrics_beside_a_summed_loss")
AS_IN_ONE_PROCESS = (
    *ON_DEVICES,
    "eager_custom_metrics",
    "functions_that_compare_examples",
    "masked_function_of_a_batch",
    "eager_numpy_in_metric_and_loss",
    "metric_updated_by_hand",
    "no_trainable_weights",
    "eager_without_trainable_weights",
    "integer_and_boolean_weights",
    "float8",
    "uneven_batch_without_input",
    "sparse_input",
    "eager_worker_without_rows",
    "replaced_adam_update",
    "initial_epoch_of_chief",
    "stop_on_all_workers",
    "focal_loss_that_ignores_a_class",
    "wrappers_of_fit",
)
WITH_WARNINGS = ("warnings_of_keras", "untraceable_function", "sum_of_scalars")
JOBS = {
    "plain": {"workers": 0, "arguments": {"cases": AS_IN_ONE_PROCESS}},
    "workers": {
        "workers": 2,
        "arguments": {"cases": (*WITH_WARNINGS, *AS_IN_ONE_PROCESS)},
    },
    "devices": {"workers": 2, "arguments": {"cases": ON_DEVICES, "devices": 2}},
}


@pytest.mark.parametrize("case", AS_IN_ONE_PROCESS)
def test_the_result_is_that_of_one_process(jobs, case):
    expected = jobs["plain"].results[0][case]
    assert jobs["workers"].common(case) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("case", ON_DEVICES)
def test_metrics_are_right_with_two_devices_in_each_worker(jobs, case):
    expected = jobs["plain"].results[0][case]
    assert jobs["devices"].common(case) == pytest.approx(expected, rel=1e-5)


def test_only_steps_that_cannot_be_traced_stay_undivided(jobs):
    lines = jobs["workers"].logs["worker 0"].splitlines()
    of_metric, of_numpy = (line for line in lines if "Steps that cannot be divided" in line)
    assert "computes the whole batch" in of_metric and "'needs_static_size'" in of_metric
    assert "computes the whole batch" in of_numpy and "to a numpy array" in of_numpy


def test_a_worker_says_that_it_uses_another_initial_epoch(jobs):
    assert "uses worker 0's initial_epoch=2" in jobs["workers"].logs["worker 1"]


def test_a_warning_is_shown_once_even_if_only_one_worker_gets_it(jobs):
    assert jobs["workers"].each("warnings_of_keras") == [[1, 0], [0, 1]]
