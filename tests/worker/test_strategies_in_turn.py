"""A program may create one strategy after the other, as for each fold or trial."""

import json
from pathlib import Path

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server, run_job

pytestmark = pytest.mark.timeout(260)


def test_the_next_strategy_begins_a_job_of_its_own(tmp_path: Path) -> None:
    folds = run_job("strategies_in_turn.py", tmp_path, workers=2).common("folds")
    assert [fold["rounds"] for fold in folds] == [8] * 3
    assert len({fold["weights_sha256"] for fold in folds}) == 3
    for before, fold in zip(folds, folds[1:], strict=False):
        assert fold["former"] < before["loss"][0]


@pytest.mark.timeout(400)
def test_a_later_strategy_survives_lost_workers_and_loses_no_metrics(tmp_path):
    program = fork_server().proxy_for(PROGRAMS / "lost_in_second_strategy.py")
    flags = ["--num_workers=3", *program, json.dumps({"directory": str(tmp_path)})]
    with worker_slots.reserved(3), Processes(tmp_path, warns=["missing"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {})
    log = processes.text("launcher")
    assert "job finished with 1 of 3 workers" in log, log
    assert "training metrics omit" not in log, log
