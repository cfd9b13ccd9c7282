"""Each of these programs trains as in one process, or a worker says why it does not."""

import pytest

from ...multi_worker import comparison

EXACT = ("looped", "mel", "signs_in_loop", "ftrl", "clipped_backward", "storing_batch_size")
EXACT += ("loop_divided_gradients", "loop", "from_function")
MIXING = "the layer 'culprit' (Lambda) mixes the examples"
CLIPPING = "clips or normalizes the gradients of each replica"
UNWEIGHTED = "`fit` weights all replicas equally"
WARNINGS = {
    "flipping": MIXING,
    "flipping_looped": MIXING,
    "flipping_eager": MIXING,
    "flipping_on_batch": MIXING,
    "gradient_in_loop": "reads a value that depends on the number of examples",
    "counting": "the log(s) 'positive' depend on the examples",
    "warming_up": "the Python number `calls[0]`, which counts traces instead of steps",
    "warming_up_eager": "`calls[0]`, which also counts one call that only analyzes the step",
    "initializing": "has changed the Python flag `Model.is_ready`",
    "unsaved_optimizer": "is not saved in backups",
    "loop_normalized": "BatchNormalization uses each replica's own statistics",
    "loop_mean": "its gradient is 2 times that of one process",
    "loop_regularizer": "it counts 2 times as much as in one process",
    "loop_clipped": "clips each replica's gradients before they are summed",
    "loop_uneven": "does not divide evenly among the replicas",
    "loop_global_norm": CLIPPING,
    "loop_norms": CLIPPING,
    "loop_values": CLIPPING,
    "numbering": "computes with the positions of the examples",
    "from_function_uneven": UNWEIGHTED,
    "short_own_batch": "trained on several times",
}
JOBS = comparison.jobs_for({2: EXACT})
CASES = [*EXACT, *WARNINGS, "distributed_before_fit"]
JOBS["plain"]["arguments"]["cases"].append("warming_up")
JOBS["2"]["arguments"] = {"cases": CASES, "repeats_warnings": True}


@pytest.mark.parametrize("case", EXACT)
def test_the_result_is_that_of_one_process_without_a_warning(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 2, case)


@pytest.mark.parametrize(("case", "phrase"), WARNINGS.items())
def test_a_difference_is_announced_once(jobs, case, phrase):
    assert "".join(jobs["2"].each(case, "messages")).count(phrase) == 1


def test_a_counter_of_traces_has_the_value_of_one_process(jobs, plain):
    comparison.assert_same_state(jobs["2"], "warming_up", plain["warming_up"])


def test_unequal_parts_of_a_dataset_that_was_distributed_before_fit_are_announced(jobs):
    assert UNWEIGHTED in jobs["2"].results[0]["distributed_before_fit"]["messages"]


def test_a_worker_without_examples_keeps_its_moving_statistics(jobs):
    assert jobs["2"].common("loop_normalized", "is_finite")
