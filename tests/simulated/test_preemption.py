"""However SIGTERM reaches a job, its newest checkpoint has no step that lacks a worker."""

import pytest

from tf_syncdist.checkpoints.backup_schedule import BackupSchedule

from .preemption import EPOCHS, STEPS, PreemptedJob, Saved, Scenario, drawn_scenario

SCENARIOS = {
    "all, while the chief writes an epoch": Scenario(("write", STEPS), {0: 0.5, 1: 0.5}),
    "the same with four workers": Scenario(("write", STEPS), dict.fromkeys(range(4), 0.5), 4),
    "the chief in a write, the other after more checkpoints": Scenario(
        ("write", 2), {0: 0.5, 1: 6.0}, save_freq=1
    ),
    "one in the first validation, the chief an epoch later": Scenario(
        ("validation", STEPS), {1: 0.0, 0: 5.0}
    ),
    "the chief in a validation, the other an epoch later": Scenario(
        ("validation", STEPS), {0: 0.0, 1: 5.0}
    ),
    "the second within a step that outlasts the skew": Scenario(
        ("step", 1), {0: 11.0, 1: 15.0}, save_freq=1, step_seconds=12.0
    ),
}


def run(seed: int, scenario: Scenario) -> Saved:
    job = PreemptedJob(seed, scenario)
    wrong = job.run().wrong
    assert not wrong, f"seed {seed}, {scenario}: {wrong}"
    return job.saved_checkpoints[-1]


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_job_resumes_from_a_checkpoint_of_all_workers(name):
    assert run(0, SCENARIOS[name]).is_exact


@pytest.mark.parametrize("point", ["write", "validation"])
@pytest.mark.parametrize("worker", [0, 1])
def test_the_others_save_again_if_only_one_worker_is_signaled(point, worker):
    scenario = Scenario((point, STEPS), {worker: 0.0}, step_seconds=2.0)
    assert run(0, scenario) == Saved(EPOCHS * STEPS, is_exact=False)


def test_drawn_signals():
    for seed in range(24):
        run(seed, drawn_scenario(seed))


def test_the_check_notices_a_worker_that_leaves_unannounced(monkeypatch):
    monkeypatch.setattr(BackupSchedule, "may_leave", lambda *_: True)
    scenario = SCENARIOS["the chief in a write, the other after more checkpoints"]
    assert "would resume from" in PreemptedJob(0, scenario).run().wrong
