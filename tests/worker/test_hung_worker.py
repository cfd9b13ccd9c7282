"""The launcher logs the stack of a worker that hangs in `fit`, and replaces that worker."""

import json

import pytest

from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(400)


def launch(directory, restarts, status, **arguments):
    """Runs a job of two workers, and returns its output."""
    arguments = json.dumps({"directory": str(directory), "elastic": False, **arguments})
    script = fork_server().proxy_for(PROGRAMS / "hung_worker.py")
    flags = ["--num_workers=2", f"--max_restarts={restarts}", *script, arguments]
    with Processes(directory, warns=["missing"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {"launcher": status})
    return (directory / "launcher.log").read_text()


@pytest.mark.parametrize(
    "place, victim, elastic", [("input", 1, True), ("callback", 0, False), ("gil", 1, False)]
)
def test_a_hung_worker_is_replaced(tmp_path, place, victim, elastic):
    log = launch(tmp_path, 1, 0, place=place, victim=victim, elastic=elastic)
    assert "in hang_here" in log
    assert log.count("restarting it") == 1
    first, second = (json.loads((tmp_path / f"worker-{w}.json").read_text()) for w in range(2))
    assert first["weights"] == second["weights"]


def test_one_of_two_workers_does_not_finish_alone(tmp_path):
    log = launch(tmp_path, 0, 124, place="input", victim=1)
    assert "Worker 1 hung and will not be restarted, which leaves 1 of 2 workers" in log
    assert not (tmp_path / "worker-0.json").exists()
