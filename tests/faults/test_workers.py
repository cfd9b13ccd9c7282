"""Workers that are killed, stopped, cut off or reset: the others go on, and they come back."""

import pytest

from ..multi_worker.harness import Jobs
from .injector import Faults
from .jobs import PRIORITY, FaultyJob, run

pytestmark = pytest.mark.timeout(290)

# The last rounds take no time when all faults are over.
STEPS, EPOCHS = 12, 5
ROUNDS = 60


def each_kind() -> Faults:
    """One fault of each kind, in the first rounds and later; all workers come back.

    What they do to a job at any other time is tried in `simulated/`.
    """
    faults = Faults().reset(worker=0, at_round=0)
    faults.kill(worker=2, at_round=0).restart().sparing(2)
    faults.stop(worker=1, at_round=1, seconds=4.0).sparing(2)
    faults.cut(worker=2, at_round=3, seconds=4.0).sparing(2)
    # Worker 0 holds the only state until the others have come back.
    return faults.kill(worker=0, at_round=30).restart().sparing(2)


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Jobs:
    wanted = {
        "fit": {
            "program": "fit.py",
            "plan": each_kind(),
            "arguments": {
                "steps": STEPS,
                "epochs": EPOCHS,
                "step_seconds": 0.12,
                "awaits_restarts": True,
            },
            "proxied": True,
            "workers": 3,
        },
        # Worker 0 comes back when the other one has done its last step, and still tests its model.
        "late": {
            "workers": 2,
            "plan": Faults().kill(worker=0, at_round=5).restart(),
            "arguments": {
                "rounds": ROUNDS,
                "backup_workers": 1,
                "begins_after": {"worker-0.life-1": ["worker-1.life-0.trained"]},
                "ends_after": {"worker-1.life-0": ["worker-0.life-1.resumed"]},
                # An update that waits has to be in the state that it takes over.
                **PRIORITY,
            },
        },
    }
    return Jobs("loop.py", tmp_path_factory, wanted, run)


def test_a_fit_bears_each_kind_of_fault(jobs: Jobs) -> None:
    job: FaultyJob = jobs["fit"]
    job.check_alike(STEPS * EPOCHS)
    assert sorted(job.results()) == [0, 1, 2]
    for life in job.last_lives:
        # Who comes back for the last rounds only may spend them on its first run.
        back_at = next(rounds for rounds, _ in life.trace if rounds)
        assert life.result["local"]["contributed"] > 0 or back_at > STEPS * EPOCHS // 2
        # Who comes back does not begin with the first epoch, but ends with the last one.
        assert life.result["epochs"][-1] == EPOCHS - 1


def test_who_comes_back_after_the_last_step_has_the_trained_model(jobs: Jobs) -> None:
    job: FaultyJob = jobs["late"]
    job.check_alike(ROUNDS)
    assert job.results()[0]["resumed_at"] == ROUNDS - 1
