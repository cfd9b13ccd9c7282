"""Model averaging when workers are killed: all hold one central model, always."""

from pathlib import Path

import pytest

from .injector import Faults
from .jobs import run

pytestmark = pytest.mark.timeout(290)

STEPS, EPOCHS = 20, 3


def test_workers_that_come_again_take_over_the_central_model(tmp_path: Path) -> None:
    plan = Faults().kill(worker=1, at_round=22).restart().kill(worker=0, at_round=40).restart()
    arguments = {"learners": "auto", "steps": STEPS, "epochs": EPOCHS, "step_seconds": 0.02}
    arguments["awaits_restarts"] = True
    job = run("averaging.py", tmp_path, plan=plan, workers=3, arguments=arguments)
    assert [len(job.lives[f"worker {w}"]) for w in range(3)] == [2, 2, 1]
    job.check_alike(STEPS * EPOCHS)
    for worker in (0, 1):
        first, second = job.lives[f"worker {worker}"]
        # It goes on where the others are.
        rounds = [rounds for rounds, _ in second.trace if rounds]
        assert rounds[0] > max(rounds for rounds, _ in first.trace)
        # Its history also covers the epochs before the restart.
        assert second.result["epochs"] == list(range(EPOCHS))
    for result in job.results().values():
        assert max(result["apart"]) < 1 and result["loss"] < 2
    # They have as many learners as the others have found to be worth while.
    everywhere = [n for lives in job.lives.values() for n in lives if n.result]
    assert len(everywhere) >= 3
    assert {life.result["learners"] for life in everywhere} == {2}
    assert job.text.count("learners per device\n") == 1
