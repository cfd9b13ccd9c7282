"""What happens to the examples of a lost worker, and to the callbacks of one that returns."""

import functools
import json
import signal

import pytest

from ..multi_worker.harness import PROGRAMS, Processes, fork_server, run_job

pytestmark = pytest.mark.timeout(400)


@pytest.mark.parametrize("kind", ["arrays", "dataset"])
def test_each_epoch_has_all_examples(tmp_path, kind):
    statuses = {"worker 1": -signal.SIGKILL}
    job = run_job(
        "lost_share.py", tmp_path, workers=2, arguments={"input": kind}, statuses=statuses
    )
    assert job.common("result") == [[*range(8)]] * 3
    assert "left out" not in job.logs["worker 0"]


def test_a_restarted_worker_gets_the_state_of_the_callbacks(tmp_path):
    arguments = json.dumps({"directory": str(tmp_path), "input": "callbacks"})
    script = fork_server().proxy_for(PROGRAMS / "lost_share.py")
    flags = ["--num_workers=2", "--max_restarts=1", *script, arguments]
    with Processes(tmp_path, warns=["missing"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {})
    files = (tmp_path / f"worker-{worker}.json" for worker in range(2))
    chief, restarted = (json.loads(file.read_text())["result"] for file in files)
    assert restarted["first_epoch"] > 2
    assert restarted["wait"] == chief["wait"] > restarted["first_epoch"]


def train_with_a_restart(program, directory, status):
    arguments = json.dumps({"directory": str(directory)})
    script = fork_server().proxy_for(PROGRAMS / program)
    flags = ["--num_workers=2", "--max_restarts=1", *script, arguments]
    with Processes(directory, warns=["missing"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {"launcher": status})
    return processes.text("launcher")


def test_a_lost_recurrent_state_fails_the_job_and_the_backup_resumes_it_exactly(tmp_path):
    train = functools.partial(train_with_a_restart, "recurrent_restart.py")
    undisturbed = tmp_path / "undisturbed"
    undisturbed.mkdir()
    (undisturbed / "killed").touch()
    train(undisturbed, 0)
    assert "its recurrent state is lost" in train(tmp_path, 1)
    assert "resuming" in train(tmp_path, 0)
    assert (tmp_path / "worker-0.json").read_text() == (undisturbed / "worker-0.json").read_text()


@pytest.mark.release
def test_a_recurrent_state_is_also_lost_if_the_worker_restarts_in_another_models_fit(tmp_path):
    log = train_with_a_restart("recurrent_between_fits.py", tmp_path, 1)
    assert "its recurrent state is lost" in log
