"""A script that is killed in any phase saves the files of an uninterrupted run, or fails."""

import functools
import json
import re

import numpy as np
import pytest

from ...multi_worker import worker_slots
from ...multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(900)

# An elastic job loses no examples while a worker is absent.
ELASTIC = {"options": {"elastic": True, "pieces": 2}}
WITH_DROPOUT = {"options": {}, "dropout": 0.25}
FAULTS = ("victims", "phases", "meets_before_save")
# The victim and its phases, by script. Other tests kill in "begin" and "save".
KILLS = {
    "folds": (0, ["fold 0 test", "fold 1 broadcast", "fold 1 score test", "fold 2 end"]),
    "distillation": (1, ["teacher predict", "tuned step"]),
}


def launch(directory, *flags, status=0, warns=(), **arguments):
    """Returns the log of a job of two workers, and the files that it has saved."""
    program = fork_server().proxy_for(PROGRAMS / "whole_scripts.py")
    command = ["-m", "tf_syncdist.launch", "--num_workers=2", *flags, *program]
    # Other arguments would make it another run, which restores no result.
    faults = {name: arguments.pop(name) for name in FAULTS if name in arguments}
    variables = {"FAULTS": json.dumps(faults)}
    warns = ["missing"] if faults else warns
    with worker_slots.reserved(2), Processes(directory, warns) as processes:
        processes.start(
            "launcher", [*command, json.dumps({"directory": ".", **arguments})], variables
        )
        processes.wait(400, {"launcher": status})
    false_alarm = r"\[worker (\d)\] .*(catching up \(worker \1\)|is newer than the job's state)"
    assert not re.search(false_alarm, processes.text("launcher"))
    saved = {path.stem: json.loads(path.read_text()) for path in directory.glob("*.result")}
    return processes.text("launcher"), saved


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    @functools.cache
    def files(script, is_elastic):
        job = ELASTIC if is_elastic else WITH_DROPOUT
        return launch(tmp_path_factory.mktemp("whole"), script=script, **job)[1]

    return files


def assert_close(saved, expected, log):
    assert saved.keys() == expected.keys() and len(saved) == 3, log
    for name, values in expected.items():
        for key, value in values.items():
            np.testing.assert_allclose(saved[name][key], value, 1e-4, 1e-5, err_msg=name + log)


@pytest.mark.parametrize("script", KILLS)
def test_a_restarted_worker_changes_no_file(script, uninterrupted, tmp_path):
    victim, phases = KILLS[script]
    faults = {"victims": [victim], "phases": phases}
    log, saved = launch(tmp_path, "--max_restarts=4", script=script, **faults, **ELASTIC)
    assert_close(saved, uninterrupted(script, is_elastic=True), log)
    # A worker that is late for a whole `fit` does not get to its steps.
    assert 1 <= log.count("restarting it") == len([*tmp_path.glob("killed in *")]), log
    assert not (tmp_path / "backups").exists()


@pytest.mark.release
def test_a_restarted_job_is_bit_identical(uninterrupted, tmp_path):
    script, phases = "distillation", ["teacher end", "tuned step"]
    job = {"script": script, "victims": [0, 1], "phases": phases, **WITH_DROPOUT}
    for _ in phases:
        launch(tmp_path, status=137, **job)
    log, saved = launch(tmp_path, **job)
    assert saved == uninterrupted(script, is_elastic=False), log
    assert "already complete; restoring its result" in log
    assert not (tmp_path / "backups").exists()


def test_a_restart_between_two_calls_costs_no_examples(uninterrupted, tmp_path):
    faults = {"victims": [0], "phases": ["student save"]}
    job = {"script": "distillation", **faults, **WITH_DROPOUT}
    log, saved = launch(tmp_path, "--max_restarts=2", **job)
    assert saved == uninterrupted("distillation", is_elastic=False), log


def test_a_script_that_skips_finished_folds_resumes_the_right_one(uninterrupted, tmp_path):
    faults = {"victims": [0, 1], "phases": ["fold 2 step"]}
    job = {"script": "folds", "skips_finished": True, **faults, **WITH_DROPOUT}
    launch(tmp_path, status=137, **job)
    log, saved = launch(tmp_path, **job)
    assert saved == uninterrupted("folds", is_elastic=False) and "resuming in epoch 2" in log, log
    assert not (tmp_path / "backups").exists()


def test_a_restarted_chief_that_skips_finished_folds_joins_the_right_one(uninterrupted, tmp_path):
    faults = {"victims": [0], "phases": ["fold 1 step", "fold 2 save"]}
    job = {"script": "folds", "skips_finished": True, **faults, **ELASTIC}
    log, saved = launch(tmp_path, "--max_restarts=2", **job)
    assert_close(saved, uninterrupted("folds", is_elastic=True), log)
    assert not (tmp_path / "backups").exists()


@pytest.mark.release
@pytest.mark.slow("other-scripts")
@pytest.mark.parametrize(("victim", "phase", "ps"), [(1, "fold 2 begin", 0), (0, "fold 1 step", 1)])
def test_the_chief_may_rename_the_best_model_of_each_fold(
    victim, phase, ps, uninterrupted, tmp_path
):
    """With a `ps` task, worker 1 is the chief while worker 0 restores the earlier folds."""
    faults = {"victims": [victim], "phases": [phase]}
    flags = ("--max_restarts=1", f"--num_ps={ps}")
    log, saved = launch(tmp_path, *flags, script="folds", renames=True, **faults, **ELASTIC)
    assert_close(saved, uninterrupted("folds", is_elastic=True), log)
    assert not (tmp_path / "best.weights.h5").exists()


@pytest.mark.parametrize(("phase", "status"), [("teacher step", 0), ("teacher save", 137)])
def test_status_0_means_that_a_chief_has_saved_all_files(phase, status, uninterrupted, tmp_path):
    options = ELASTIC["options"] | {"min_workers": 1}
    job = {"script": "distillation", "victims": [0], "phases": [phase], "options": options}
    log, saved = launch(tmp_path, "--num_ps=1", status=status, meets_before_save=True, **job)
    if status:
        assert "no chief has run the script to its end" in log and "teacher" not in saved
        log, saved = launch(tmp_path, **job)
        assert log.count("already complete; restoring its result") == 3
    else:
        assert log.count("new models start from the weights of worker 1") == 1, log
    assert_close(saved, uninterrupted("distillation", is_elastic=True), log)


@pytest.mark.release
@pytest.mark.slow("other-scripts")
def test_peers_wait_for_the_chief_after_a_caught_exception(uninterrupted, tmp_path):
    faults = {"victims": [0], "phases": ["trial 1 step", "trial 2 save"]}
    log, saved = launch(tmp_path, "--max_restarts=2", script="search", **faults, **ELASTIC)
    assert_close(saved, uninterrupted("search", is_elastic=True), log)


def assert_workers_agree(log):
    hashes = re.findall(r"final weights: (\w+)", log)
    assert len(hashes) == 2 and len(set(hashes)) == 1 and "diverged" not in log, log


@pytest.mark.release
@pytest.mark.slow("other-scripts")
@pytest.mark.parametrize("period", [1, 10])
def test_model_averaging_survives_a_restart_between_two_calls(period, tmp_path):
    job = {
        "script": "fine_tuning",
        "strategy": "ModelAveragingStrategy",
        "options": {"period": period},
    }
    log, saved = launch(tmp_path, "--max_restarts=1", victims=[0], phases=["head save"], **job)
    assert_workers_agree(log)
    assert saved["all"]["loss"][-1] < saved["head"]["loss"][-1]


@pytest.mark.release
@pytest.mark.slow("other-scripts")
def test_a_custom_loop_does_not_restore_the_namesakes_of_an_earlier_fit(tmp_path):
    faults = {"victims": [0], "phases": ["loop 20"]}
    log, _ = launch(tmp_path, "--max_restarts=1", script="fit_then_loop", options={}, **faults)
    assert_workers_agree(log)


@pytest.mark.release
@pytest.mark.slow("other-scripts")
@pytest.mark.parametrize(
    ("strategy", "units"),
    [("ElasticAveragingStrategy", 1), ("GossipStrategy", 2)],
)
def test_an_asynchronous_chief_saves_no_model_that_it_has_missed(strategy, units, tmp_path):
    job = {"script": "two_models", "strategy": strategy, "units": units, "options": {}}
    flags = ("--max_restarts=1", "--num_ps=1", "--stop_on_failure")
    log, _ = launch(tmp_path, *flags, status=1, victims=[0], phases=["second"], **job)
    assert "ResultUnavailableError: This worker has missed `fit` call 1" in log, log
    assert [path.name for path in tmp_path.glob("*.keras")] == ["first.keras"]


@pytest.mark.release
@pytest.mark.slow("other-scripts")
def test_a_self_shuffling_dataset_continues_across_calls(uninterrupted, tmp_path):
    job = {"script": "stages", **WITH_DROPOUT}
    launch(tmp_path, status=137, victims=[0, 1], phases=["epoch 3"], **job)
    log, saved = launch(tmp_path, "--max_restarts=1", victims=[0], phases=["stage 1 save"], **job)
    assert saved == uninterrupted("stages", is_elastic=False), log


@pytest.mark.release
@pytest.mark.slow("other-scripts")
def test_a_suspended_chief_and_its_stand_in_share_their_files(tmp_path):
    arguments = {"script": "suspended_chief", "backup_workers": 1, "options": {}}
    launch(tmp_path, "--stop_on_failure", warns=["missing"], **arguments)
    for fold in range(2):
        lines = (tmp_path / f"fold {fold}.csv").read_text().splitlines()
        assert [line.partition(",")[0] for line in lines] == ["epoch", "0", "1", "2"]
