"""A script that is interrupted, edited and run again ends like a fresh run of the edited script."""

import functools
import json
import shutil
import signal
from pathlib import Path

import pytest

from .scripts import ACCEPT, RESTORED, backups_in, run

pytestmark = pytest.mark.timeout(900)

PROGRAMS = Path(__file__).parent / "programs"
JOB = {"SLURM_JOB_ID": "4711"}
CONFIG = {
    **{"seed": 0, "corrected_labels": [], "scale": 1.0, "rate": 0.1, "decay": 0.9, "gain": 1.0},
    **{"loss_factor": 1.0, "activation": "tanh", "dropout": 0.0, "pretrained_offset": 0.0},
    **{"momentum": 0.0, "shuffle_seed": 1, "batch_size": 64, "epochs": 2, "second_loss": "mse"},
    **{"metrics": [], "best": "max", "class_weight": 1.0, "validation_rows": 64},
}
# The new value of an entry in the configuration file, and what the message must name.
IN_FIRST_STAGE = {
    "seed": (1, "the random seed"),
    "corrected_labels": ([1, 2, 3], "the training data"),
    "scale": (-1.0, "the training data"),
    "shuffle_seed": (2, "the training data"),
    "batch_size": (32, "the training data"),
    "rate": (0.2, "`config` in `schedule`"),
    "decay": (0.5, "`config` in `schedule`"),
    "loss_factor": (2.0, "`config` in `weighted_loss`"),
    "gain": (2.0, "`gain` in `Gain`"),
    "activation": ("relu", "the layers"),
    "dropout": (0.5, "the layers"),
    "pretrained_offset": (0.1, "the initial weights"),
    "momentum": (0.9, "the optimizer"),
    "epochs": (3, "`epochs`"),
}
IN_SECOND_STAGE = {
    "second_loss": ("mae", "`compile`"),
    "metrics": (["mae"], "`compile`"),
    "best": ("min", "`mode` in `ModelCheckpoint`"),
    "class_weight": (3.0, "`class_weight`"),
    "validation_rows": (32, "the validation data"),
}
IN_CODE = {
    "map": ("train.py", 'features * config["scale"]', "features / 255", "the script"),
    "labels": ("train.py", "> 0).astype", "< 0).astype", "the script"),
    "call": ("train.py", "epochs=3", "epochs=4", "the script"),
    "between the calls": ("train.py", "base.trainable = True", "base.bias.assign([1] * 4)", "the"),
    "module": ("project_layers.py", "gain * inputs", "gain - inputs", "`project_layers`"),
}


def create(directory):
    shutil.copy(PROGRAMS / "two_stages.py", directory / "train.py")
    shutil.copy(PROGRAMS / "project_layers.py", directory)
    (directory / "config.json").write_text(json.dumps(CONFIG))
    return directory


def replace(path, old, new):
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


def apply(edit, directory):
    """Edits a project; returns the script's arguments, and what the message must name."""
    if edit == "argument":
        return ["1.0"], "the command-line arguments"
    if edit in IN_CODE:
        file, old, new, named = IN_CODE[edit]
        replace(directory / file, old, new)
    else:
        value, named = (IN_FIRST_STAGE | IN_SECOND_STAGE)[edit]
        (directory / "config.json").write_text(json.dumps(CONFIG | {edit: value}))
    return [], named


def result_of(directory):
    return json.loads((directory / "result.json").read_text())


@pytest.fixture(scope="module")
def unedited(tmp_path_factory):
    @functools.cache
    def result(workers):
        directory = create(tmp_path_factory.mktemp("whole"))
        run(directory, workers=workers)
        return result_of(directory)

    return result


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory):
    @functools.cache
    def original(workers):
        directory = create(tmp_path_factory.mktemp("interrupted"))
        (directory / "interrupt").touch()
        run(directory, workers=workers, status=130 if workers else -signal.SIGINT, variables=JOB)
        # The best epoch is the first, so only the backup still has its model.
        for name in ("interrupt", "best.weights.h5"):
            (directory / name).unlink()
        return directory

    def copy(workers=0):
        target, ignored = tmp_path_factory.mktemp("edited"), shutil.ignore_patterns("__pycache__")
        return shutil.copytree(original(workers), target, ignore=ignored, dirs_exist_ok=True)

    return copy


def test_an_unchanged_script_resumes(interrupted, unedited):
    directory = interrupted(2)
    log = run(directory, workers=2)
    assert result_of(directory) == unedited(2)
    assert log.count(RESTORED) == log.count("resuming in epoch 3") == 1, log
    assert log.count("cannot check whether the contents of input files") == 1, log
    assert not (directory / "backups").exists()


@pytest.mark.parametrize("edit", [*IN_FIRST_STAGE, *IN_SECOND_STAGE, *IN_CODE, "argument"])
def test_an_edit_outdates_the_stage_that_it_affects(edit, interrupted):
    directory = interrupted()
    arguments, named = apply(edit, directory)
    (directory / "dry run").touch()
    log = run(directory, *arguments, variables=JOB)
    assert named in next(line for line in log.splitlines() if "is outdated" in line)
    assert (RESTORED in log) == (edit in IN_SECOND_STAGE), log
    assert "resuming in" not in log, log


@pytest.mark.parametrize(
    ("edit", "workers"), [("pretrained_offset", 0), ("best", 0), ("corrected_labels", 2)]
)
def test_an_edit_gives_the_result_of_a_fresh_run(edit, workers, interrupted, unedited, tmp_path):
    edited, fresh = interrupted(workers), create(tmp_path)
    stored = backups_in(edited)
    arguments, named = apply(edit, edited)
    apply(edit, fresh)
    log = run(edited, *arguments, workers=workers, variables=JOB)
    run(fresh, *arguments, workers=workers)
    assert result_of(edited) == result_of(fresh) != unedited(workers), log
    assert named in next(line for line in log.splitlines() if "is outdated" in line)
    # A valid first stage is restored, and so deleted with the job's own results.
    assert (RESTORED in log) == (edit in IN_SECOND_STAGE)
    assert backups_in(edited) == stored[edit in IN_SECOND_STAGE :]


def test_a_requeued_job_resumes_and_reports_the_changes(interrupted, unedited):
    directory = interrupted(2)
    replace(directory / "train.py", "    epochs=3,\n", "    epochs=2 + 1,\n")
    log = run(directory, "0.0", workers=2, variables=JOB | {"SLURM_RESTART_COUNT": "1"})
    assert result_of(directory) == unedited(2) and RESTORED in log, log
    assert log.count("same run ID, '4711' (changed: the command-line arguments and the script") == 2
    assert not (directory / "backups").exists()


def test_outdated_backups_still_serve_the_script_that_wrote_them(interrupted, unedited):
    directory = interrupted()
    run(directory, "1.0")
    log = run(directory)
    assert result_of(directory) == unedited(0) and RESTORED in log and "resuming" in log, log
    assert not (directory / "backups").exists()


def test_the_user_can_accept_an_edit_even_after_a_run_has_begun_again(interrupted, unedited):
    directory = interrupted()
    replace(directory / "train.py", "    epochs=3,\n", "    epochs=2 + 1,\n")
    old = '    return config["rate"]'
    replace(directory / "train.py", old, f"    assert not (epoch and Path('stop').exists())\n{old}")
    (directory / "stop").touch()
    assert "TF_SYNCDIST_ACCEPT_BACKUPS=1" in run(directory, status=1)
    (directory / "stop").unlink()
    log = run(directory, variables=ACCEPT)
    assert result_of(directory) == unedited(0) and RESTORED in log, log
    assert log.count("using the backup although it is from another run (changed: the script") == 2


def test_a_single_unfinished_call_resumes_after_an_edit_with_a_notice(tmp_path):
    directory = create(tmp_path)
    old = '    return config["rate"]'
    replace(directory / "train.py", old, f"    assert not epoch\n{old}")
    run(directory, status=1)
    (directory / "dry run").touch()
    log = run(create(directory))
    assert "resuming in epoch 2" in log and "another run (changed: the script" in log, log
