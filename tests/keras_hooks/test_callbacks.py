"""Callbacks decide for all workers, also where only one of them wants something."""

import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(560)

STEPS = 6
EVERYDAY = {
    "scheduler": 4 * STEPS,
    "plateau": 4 * STEPS,
    "early": 2 * STEPS,
    "after_early": 2 * STEPS,
    "by_hand": 4 * STEPS,
    "checkpoint": 2 * STEPS,
    "after_loaded_by_all": STEPS,
    "loaded_by_chief": STEPS,
    "new_loaded_by_chief": STEPS,
    "while_saving": 3 * STEPS,
    "continued": STEPS,
}
# Of wishes to stop in the program, by how many steps each can end.
WISHES = {
    "last worker, after a batch": 1,
    "all, after an epoch": 1,
    "first worker, after three batches": 3,
    "first worker, by a signal": 1,
}


PARTS = "schedules early not_a_number weights_by_hand files whole_models".split()
GIVEN = {
    "all_needed": {"parts": PARTS, "backup_workers": 0, "pause_seconds": 0.0},
    "one_slow": {"parts": ["wishes", "wish_by_signal"], "backup_workers": 1, "pause_seconds": 0.05},
}
JOBS = {name: {"workers": 2, "arguments": given} for name, given in GIVEN.items()}
JOBS["all_needed"]["warns"] = ["diverged", "nan"]


@pytest.mark.parametrize("case", EVERYDAY)
def test_workers_do_and_log_the_same(case: str, all_needed: JobResult) -> None:
    assert all_needed.common(case)["runs"] == EVERYDAY[case]


def test_learning_rates_change_alike(all_needed: JobResult) -> None:
    rates = [float(r) for r in all_needed.common("scheduler", "rate")]
    assert rates == pytest.approx([0.05, 0.025, 0.05 / 3, 0.0125])
    # It was 0.0125; the first epoch is an improvement upon nothing, and each other one is not.
    assert all_needed.common("plateau", "at_the_end") == pytest.approx(0.0125 / 8)


def test_the_best_weights_are_restored_everywhere(all_needed: JobResult) -> None:
    assert all_needed.common("early", "is_best")
    assert all_needed.common("early", "stops")
    assert not all_needed.common("after_early", "stops")


def test_all_stop_if_one_worker_sees_nan(all_needed: JobResult) -> None:
    found = all_needed.common("nan_data")
    assert found["runs"] < 2 * STEPS and found["epochs"] <= 2 and found["stops"]


def test_what_is_loaded_is_trained_on_with(all_needed: JobResult) -> None:
    all_needed.common("loaded_by_all", "weights_sha256")
    # The chief alone had loaded it: a fit starts from its variables.
    loaded = all_needed.results[0]["started_from"]
    assert all_needed.common("loaded_by_chief", "began_with") == loaded
    assert "diverged from worker 0" in all_needed.logs["worker 1"]
    all_needed.common("loaded_by_chief", "weights_sha256")


def test_a_saved_model_continues_with_its_optimizer(all_needed: JobResult) -> None:
    saved = all_needed.results[0]["saved"]
    assert all_needed.common("loaded") == saved
    # One epoch, two of the three that followed, and one more.
    assert all_needed.common("continued", "iterations") == 4 * STEPS


@pytest.mark.parametrize("wish", WISHES)
def test_all_stop_at_the_same_run(wish: str, one_slow: JobResult) -> None:
    found = one_slow.common(wish)
    assert 0 < found["runs"] < 30 * STEPS
    assert found["runs"] % WISHES[wish] == 0
    # No epoch is begun in vain.
    assert found["epochs"] == -(-found["runs"] // STEPS)
    assert found["stops"]
    if wish.startswith("all"):
        assert found["runs"] == STEPS


@pytest.mark.parametrize("wish", WISHES)
def test_a_later_fit_is_not_stopped(wish: str, one_slow: JobResult) -> None:
    found = one_slow.common(f"after {wish}")
    assert found["runs"] == 2 * STEPS
    assert not found["stops"]
