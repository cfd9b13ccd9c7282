"""The status and the summary of a job whose script fails or exits on one worker."""

import json
import subprocess
import sys

import pytest

from tf_syncdist.worker.job_status import JOB_FAILED_STATUS

from ..multi_worker import worker_slots
from ..multi_worker.harness import (
    PROGRAMS,
    Processes,
    environment,
    fork_server,
    free_cluster,
    tf_config,
)

pytestmark = pytest.mark.timeout(300)


def launch(directory, status, warns=(), flags=(), **arguments):
    """Returns the output of a job of two workers and 20 steps, and the models that it has saved."""
    program = fork_server().proxy_for(PROGRAMS / "exits.py")
    flags = ["--num_workers=2", "--log_dir=logs", *flags, *program, json.dumps(arguments)]
    with worker_slots.reserved(2), Processes(directory, warns) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(240, {"launcher": status})
    return processes.text("launcher"), [path.name for path in directory.glob("*.keras")]


def status_of(directory):
    code = "import sys, tf_syncdist.cli; sys.exit(tf_syncdist.cli.main())"
    command = [sys.executable, "-c", code, "status", str(directory / "logs")]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60)


def test_a_late_error_fails_the_job_although_the_chief_saves(tmp_path):
    flags = ["--max_restarts=1"]
    log, saved = launch(tmp_path, 7, ["missing"], flags, at=[1, 12], statement="sys.exit(7)")
    assert "not restarting worker 1: a restart would skip its `sys.exit`" in log, log
    status = status_of(tmp_path)
    assert saved == ["final.keras"] and status.returncode == 1
    assert "exit code 7. Saved: final.keras" in status.stdout and "left out" not in status.stdout


def test_an_error_in_a_callback_of_the_chief_fails_the_job_at_once(tmp_path):
    flags = ["--max_restarts=3"]
    log, saved = launch(tmp_path, 1, ["missing"], flags, at=[0, 12], statement="{}['accuracy']")
    assert "because a callback has raised an exception on the chief" in log, log
    assert not saved and "restarting it" not in log and "is now the chief" not in log, log
    assert log.splitlines()[-1] == "[worker 0] KeyError: 'accuracy'"


def test_a_failing_exit_before_fit_ends_the_job(tmp_path):
    log, saved = launch(tmp_path, 1, at=[1, "before fit"], statement="sys.exit('bad labels')")
    assert not saved and "[launcher] job failed: worker 1" in log, log
    assert log.splitlines()[-1] == "[worker 1] bad labels"


def test_a_clean_exit_ends_the_job_but_a_model_with_nan_is_no_success(tmp_path):
    statement = "model.weights[1].assign([float('nan')]); model.save('partial.keras'); sys.exit(0)"
    # The other worker begins a step meanwhile, which it cannot complete alone.
    options = {"elastic": True, "min_workers": 2}
    log, saved = launch(
        tmp_path, 0, ["nan"], at=[0, 5], statement=statement, options=options, scales_loss=True
    )
    assert saved == ["partial.keras"] and "has computed NaN" not in log, log
    assert "[launcher] job finished. Training was ended by `sys.exit` on worker 0" in log, log
    status = status_of(tmp_path)
    assert status.returncode == 1 and "state: ended with NaN in the model" in status.stdout


@pytest.mark.parametrize(
    ("place", "statement", "cause"),
    [
        ("after fit", "sys.exit('no data')", "has ended training with `sys.exit`"),
        ("loop step 2", "sys.exit('no data')", "has ended training with `sys.exit`"),
        (12, "sys.exit(1)", "has ended training with `sys.exit`"),
    ],
)
def test_without_the_launcher_worker_0_has_the_jobs_status(tmp_path, place, statement, cause):
    arguments = {"at": [1, place], "statement": statement, "fits_twice": place == "after fit"}
    arguments["loop_steps"] = 4 if place == "loop step 2" else 0
    with worker_slots.reserved(2), free_cluster(2) as cluster, Processes(tmp_path) as job:
        for name in ("worker 0", "worker 1"):
            variables = tf_config(cluster, name)
            job.start(name, [str(PROGRAMS / "exits.py"), json.dumps(arguments)], variables)
        job.wait(240, {"worker 0": JOB_FAILED_STATUS, "worker 1": 1})
    assert f"the job has failed: worker 1 {cause}" in job.text("worker 0")
    assert (tmp_path / "final.keras").exists() == (place != "after fit")


@pytest.mark.parametrize(
    ("statement", "statuses"),
    [
        ("sys.exit('missed the target')", [JOB_FAILED_STATUS, 0]),
        # The other worker waits a minute for the restart.
        pytest.param(
            "raise OSError('cannot save')", [1, JOB_FAILED_STATUS], marks=pytest.mark.slow
        ),
    ],
)
def test_a_scheduler_is_told_if_a_restarted_worker_0_would_find_no_job(
    tmp_path, statement, statuses
):
    arguments = {"at": [0, "after fit"], "statement": statement, "fits_twice": "exit" in statement}
    arguments["options"] = {"timeout_seconds": 60}
    names = ("worker 0", "worker 1")
    with worker_slots.reserved(2), free_cluster(2) as cluster, Processes(tmp_path) as job:
        for name in names:
            variables = tf_config(cluster, name) | {"TF_SYNCDIST_RESTARTS_LEFT": "1"}
            job.start(name, [str(PROGRAMS / "exits.py"), json.dumps(arguments)], variables)
        job.wait(240, dict(zip(names, statuses, strict=True)))
    assert "the job has failed: worker 0" in job.text(names[statuses.index(JOB_FAILED_STATUS)])
