"""A step is divided only if that is proven exact. Otherwise every worker computes all of it."""

import json
from importlib.metadata import version

import numpy as np
import pytest

from ..multi_worker import comparison, worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(560)

WHOLE = "every replica computes the whole batch"
# Each case, and what the message must name.
UNDIVIDED = {
    "ranking": "exact_steps.py:",
    "ranking_looped": "exact_steps.py:",
    "on_batch": "gather_batch",
    "attention": "(Attention) mixes the examples",
    "lookup_table": "changes a lookup table",
    "reads_metric": "reads a metric",
    "shared_matrix": "does not have one row for each example",
    "in_numpy": "cannot be traced",
}
if tuple(map(int, version("keras").split(".")[:2])) < (3, 16):
    # Plain Keras 3.12 rejects vectors in this layer.
    del UNDIVIDED["attention"]
DIVIDED = ("states", "complex_values", "callback_logs", "evaluation_within_epoch")
COMPARED = (*UNDIVIDED, *DIVIDED, "ordered_classes")
ON_DEVICES = ("ranking", "inference", "states")
JOBS = {
    "plain": {"workers": 0, "arguments": {"cases": [*COMPARED, "restarted"]}},
    # XLA draws other random numbers.
    "compiled": {"workers": 0, "arguments": {"cases": ON_DEVICES, "xla": True}},
    "2": {"workers": 2, "arguments": {"cases": [*COMPARED, "own_data"], "repeats_warnings": True}},
    "devices": {
        "workers": 2,
        "arguments": {"cases": ON_DEVICES, "gpu_host": True, "xla": True, "prioritized": True},
    },
    "inexact": {
        "workers": 2,
        "arguments": {"cases": ["ranking", "constant_size"], "options": {"exact": False}},
    },
}


def assert_as_in_one_process(job, case, expected):
    comparison.assert_same_state(job, case, expected)
    comparison.assert_same_logs(job, case, expected)


@pytest.mark.parametrize(("case", "cause"), UNDIVIDED.items())
def test_a_doubted_step_has_the_result_of_one_process_and_names_its_cause(jobs, plain, case, cause):
    assert_as_in_one_process(jobs["2"], case, plain[case])
    (message,) = comparison.warnings_of(jobs["2"], case)
    assert WHOLE in message and cause in message


@pytest.mark.parametrize("case", DIVIDED)
def test_a_step_with_a_correction_stays_divided(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 2, case)


def test_batches_that_are_ordered_by_class_synchronize_the_normalization(jobs, plain):
    assert_as_in_one_process(jobs["2"], "ordered_classes", plain["ordered_classes"])
    (message,) = comparison.warnings_of(jobs["2"], "ordered_classes")
    assert "is synchronized" in message and "differ systematically" in message


@pytest.mark.parametrize("case", ON_DEVICES)
def test_two_devices_with_xla_and_deferred_updates_change_nothing(jobs, case):
    assert_as_in_one_process(jobs["devices"], case, jobs["compiled"].results[0][case])


def test_workers_with_their_own_data_refuse_a_doubted_step(jobs):
    error = jobs["2"].common("own_data", "error")
    assert "each worker has its own data" in error and "`exact=False`" in error


def test_without_exact_the_step_stays_divided_and_says_why(jobs, plain):
    (message,) = comparison.warnings_of(jobs["inexact"], "ranking")
    assert "may differ from that of one process" in message and "exact_steps.py:" in message
    weights = jobs["inexact"].common("ranking", "weights")
    assert not np.allclose(weights, plain["ranking"]["weights"], atol=1e-3)


def test_without_exact_a_constant_batch_size_is_explained(jobs):
    error = jobs["inexact"].common("constant_size", "error")
    assert "works for 8 examples, but not for this worker's 4" in error


def test_a_restart_costs_an_undivided_step_no_example_and_no_random_number(tmp_path, plain):
    program = fork_server().proxy_for(PROGRAMS / "exact_steps.py")
    given = {"directory": ".", "cases": ["restarted"], "options": {"min_workers": 2}}
    command = ["-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1", *program]
    with worker_slots.reserved(2), Processes(tmp_path, ["missing"]) as processes:
        processes.start("launcher", [*command, json.dumps(given)], {})
        processes.wait(400, {"launcher": 0})
    assert (tmp_path / "killed").exists()
    expected = plain["restarted"]
    for path in sorted(tmp_path.glob("worker*.json")) or pytest.fail("no results"):
        result = json.loads(path.read_text())["restarted"]
        assert result["generator"] == expected["generator"]
        # The second epoch has the steps 4 to 6.
        np.testing.assert_allclose(result["losses"][-4:], expected["losses"][-4:], rtol=1e-4)
        assert "metrics omit" not in result["messages"]
        for part in comparison.STATE:
            np.testing.assert_allclose(result[part], expected[part], rtol=2e-4, atol=2e-5)
