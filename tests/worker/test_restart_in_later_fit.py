"""A worker that restarts after the script's first `fit` rejoins, and can serve its peers."""

import json

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(400)


@pytest.mark.parametrize(
    ("script", "options"),
    [("cross_validation", {}), ("fine_tuning", {"elastic": True})],
)
def test_both_workers_end_with_the_same_state(tmp_path, script, options):
    arguments = json.dumps({"directory": str(tmp_path), "script": script, "options": options})
    program = fork_server().proxy_for(PROGRAMS / "restart_in_later_fit.py")
    flags = ["--num_workers=2", "--max_restarts=1", *program, arguments]
    with worker_slots.reserved(2), Processes(tmp_path, warns=["diverged"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {})
    chief, restarted = (json.loads((tmp_path / f"worker-{w}.json").read_text()) for w in range(2))
    assert restarted == chief
    if script != "fine_tuning":
        assert chief["first_afterwards"] == chief["first"]
    log = processes.text("launcher")
    assert (
        log.count("restarting it") == log.count("worker 1 restores the result of `fit` call 1") == 1
    ), log
    assert log.count("training metrics omit") == ("elastic" in options), log
    assert "worker 1 took part in" in log and "too late" not in log, log
    assert log.count("diverged") == log.count("on purpose") == 1, log
