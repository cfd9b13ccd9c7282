"""Whoever looks at a variable whose update waits for the next run sees it updated."""

import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(260)

# As in the program: a weight begins with 0 and loses so much in each step.
RATE = 0.5
STEPS = 8
AFTER = [-RATE * (step + 1) for step in range(STEPS)]
LAST = AFTER[-1]


JOBS = {
    "uses": {"workers": 2},
    "devices": {"workers": 2, "arguments": {"gpu_host": True}},
}


@pytest.fixture(params=JOBS)
def job(jobs, request):
    return jobs[request.param]


def test_after_every_run_the_update_is_seen(job: JobResult) -> None:
    """And it was not made before somebody looked."""
    assert job.common("read_or_saved") == [[value, True] for value in AFTER]


def test_what_keras_evaluates_has_all_updates(job: JobResult) -> None:
    features = 6
    ends = [LAST * epochs for epochs in (1, 2, 3)]
    assert job.common("val_loss") == [end * features for end in ends]
    assert job.common("evaluated") == [[ends[-1], False]]


def test_one_worker_alone_may_look(job: JobResult) -> None:
    assert job.results[1]["on_one_worker"] == [[value, True] for value in AFTER]
    assert job.results[0]["on_one_worker"] == [[LAST, True]]


def test_what_is_written_between_runs_is_not_updated_once_more(job: JobResult) -> None:
    loaded, steps_after = 100.0, 2
    assert job.common("set_weights") == [[loaded - RATE * steps_after, True]]


def test_after_an_error_of_a_callback_no_update_is_lost(job: JobResult) -> None:
    # A failing `fit` applies its deferred update before the other workers abandon the next step.
    assert job.common("exception") == [[AFTER[4], False], [AFTER[4] + LAST, False]]


def test_models_that_are_trained_in_turn_are_updated_in_turn(job: JobResult) -> None:
    assert job.common("two_models") == [[AFTER[STEPS // 2 - 1], True]] * 2


def test_all_stop_after_the_same_run_with_its_update_made(job: JobResult) -> None:
    assert 3 <= job.common("stopped_after") < STEPS * 10
    # As if there had been `STEPS` runs.
    assert job.common("stopped") == [[LAST, False]]


def test_input_of_unknown_length_ends_for_all_alike(job: JobResult) -> None:
    """Updates are deferred until a worker, which reads ahead, has found the end of its input."""
    assert job.common("unknown_length") == [[LAST, False]]
    for result in job.results.values():
        waits = result["unknown_waits"]
        assert len(waits) == 2 * STEPS and waits[0] and waits[STEPS]


def test_where_a_function_reads_a_variable_updates_wait_no_longer(job: JobResult) -> None:
    """The update that was waiting is made once, and not by the function whenever it is called."""
    third, *others = job.common("in_function")
    assert third == [AFTER[2], True]
    assert others == [[value, False] for value in AFTER[2:] for _ in range(2)][1:]


def test_keras_traced_functions_apply_the_deferred_update_first(job: JobResult) -> None:
    assert job.common("keras_functions") == [[value, True] for value in AFTER]


def test_a_function_that_was_traced_during_evaluate_sees_every_update(job: JobResult) -> None:
    assert job.common("traced_in_evaluation") == [[value, False] for value in AFTER]


def test_that_is_said_once(job: JobResult) -> None:
    for worker in (0, 1):
        lines = job.logs[f"worker {worker}"].splitlines()
        said = [
            line for line in lines if "updates are applied" in line or "deferred updates" in line
        ]
        assert len(said) == 2 * (worker == 0), said
        # One comes with each of the last two cases, and none with any that looks from outside.
        if said:
            why = "deferred updates, because a tf.function outside of strategy.run uses"
            assert all(why in line for line in said)
            order = ["begins: in_function", said[0], "begins: traced_in_evaluation", said[1]]
            assert sorted(order, key=lines.index) == order
