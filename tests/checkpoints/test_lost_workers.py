"""A training keeps its progress, its callbacks' state and its files, whichever workers are lost."""

import json

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(900)

EARLIER = "epoch,learning_rate,loss,score\n0,0.1,7.0,7.0\n"


def launch(directory, fault, *flags, steps=6, status=0):
    program = fork_server().proxy_for(PROGRAMS / "lost_workers.py")
    arguments = json.dumps({"directory": ".", "steps": steps})
    command = ["-m", "tf_syncdist.launch", "--num_workers=2", *flags, *program, arguments]
    with worker_slots.reserved(2), Processes(directory, ["missing"]) as processes:
        processes.start("launcher", command, {"FAULT": fault})
        processes.wait(400, {"launcher": status})
    return processes.text("launcher")


def result_in(directory):
    """Returns the result of both workers, after checking all that does not depend on the data."""
    first, second = (json.loads((directory / f"{n}.result").read_text()) for n in range(2))
    assert first == second and first["saved"] == first["weights"]
    assert (first["scores"], first["best epoch"]) == ([5, 1, 4, 3], 1)
    assert first["rate"] == pytest.approx(0.01)
    header, *rows = (directory / "new.csv").read_text().splitlines()
    assert header.startswith("epoch,") and [row[0] for row in rows] == [*"0123"]
    assert (directory / "appended.csv").read_text().splitlines() == EARLIER.splitlines() + rows
    assert not (directory / "backups").exists()
    return first


def prepared(directory):
    directory.mkdir()
    (directory / "appended.csv").write_text(EARLIER)
    return directory


def test_all_workers_may_be_restarted_between_two_checkpoints(tmp_path):
    log = launch(directory := prepared(tmp_path / "job"), "in turn", "--max_restarts=1", steps=200)
    assert (directory / "back 0").exists() and "another training" not in log, log
    assert result_in(directory)["steps"] == [800, 800]


def test_the_survivor_saves_its_last_step_and_the_log_has_each_epoch_once(tmp_path):
    launch(whole := prepared(tmp_path / "whole"), "")
    log = launch(directory := prepared(tmp_path / "job"), "step", status=137)
    assert "worker 1 has lost its job, and saved" in log, log
    for fault, step in [("later step", 2), ("after row", 3)]:
        log = launch(directory, fault, status=137)
        assert f"resuming in epoch 2, after step {step}" in log, log
    launch(directory, "")
    assert result_in(directory) == result_in(whole)
