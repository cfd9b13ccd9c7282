"""An interrupted script that is edited either ends like a fresh run of it, or raises an error."""

import functools
import json
import shutil
import signal
from pathlib import Path

import pytest

from .scripts import ACCEPT, RESTORED, run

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
    "corrected_labels": ([1, 2, 3], "the training data"),
    "scale": (-1.0, "the training data"),
    "batch_size": (32, "the training data"),
    "rate": (0.2, "`config` in `schedule`"),
    "decay": (0.5, "`config` in `schedule`"),
    "loss_factor": (2.0, "`config` in `weighted_loss`"),
    "gain": (2.0, "`gain` in `Gain`"),
    "activation": ("relu", "the layers"),
    "dropout": (0.5, "the layers"),
    "momentum": (0.9, "the optimizer"),
    "epochs": (3, "`epochs` of a completed call"),
}
IN_SECOND_STAGE = {
    "second_loss": ("mae", "the loss"),
    "class_weight": (3.0, "`class_weight`"),
    "validation_rows": (32, "the validation data"),
}
IN_CODE = {
    "seed": ("train.py", 'config["seed"]', "1", "the random seed"),
    "pretrained": ("train.py", 'config["pretrained_offset"]', "0.1", "the initial weights"),
    "map": ("train.py", 'features * config["scale"]', "features / 255", "the training data"),
    "labels": ("train.py", "> 0).astype", "< 0).astype", "the training data"),
    "between the calls": (
        "train.py",
        "base.trainable = True",
        "base.trainable = True; base.bias.assign([1] * 4)",
        "the initial weights",
    ),
    "module": ("project_layers.py", "gain * inputs", "gain - inputs", "the layers"),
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
        return ["1.0"], "the training data"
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
def test_another_experiment_raises_and_keeps_the_backups(edit, interrupted):
    workers = 2 if edit == "corrected_labels" else 0
    directory = interrupted(workers)
    stored = sorted(directory.glob("backups/*"))
    arguments, named = apply(edit, directory)
    log = run(directory, *arguments, workers=workers, status=1, variables=JOB)
    error = next(line for line in log.splitlines() if "BackupError: The backup" in line)
    assert named in error and "another directory" in error and [*ACCEPT][0] in error
    assert (RESTORED in log) == (edit in (*IN_SECOND_STAGE, "between the calls")), log
    assert sorted(directory.glob("backups/*")) == stored, log


def test_harmless_edits_resume(interrupted, tmp_path):
    edited, fresh = interrupted(), create(tmp_path)
    for directory in (edited, fresh):
        replace(directory / "train.py", "    epochs=3,\n", "    epochs=4,\n")
        replace(
            directory / "train.py",
            "        best,",
            "        best, keras.callbacks.TerminateOnNaN(),",
        )
        replace(directory / "train.py", "(x, y)).shuffle", "(x, y)).cache().shuffle")
    log = run(edited)
    run(fresh)
    assert result_of(edited) == result_of(fresh) and RESTORED in log and "resuming in" in log, log
    assert not (edited / "backups").exists()


def test_a_requeued_job_resumes_and_reports_the_changes(interrupted, unedited):
    directory = interrupted(2)
    replace(directory / "train.py", "    epochs=3,\n", "    epochs=2 + 1,\n")
    apply("pretrained", directory)
    log = run(directory, workers=2, variables=JOB | {"SLURM_RESTART_COUNT": "1"})
    assert result_of(directory) == unedited(2) and RESTORED in log, log
    assert log.count("same run ID, '4711' (changed: the script") == 2
    assert not (directory / "backups").exists()


def test_the_user_can_accept_an_edit_of_a_completed_call(interrupted, unedited):
    directory = interrupted()
    apply("pretrained", directory)
    log = run(directory, variables=ACCEPT)
    assert result_of(directory) == unedited(0) and RESTORED in log, log
    assert "no effect, because the backup replaces them: the initial weights" in log, log


def test_an_accepted_backup_names_the_edits_that_take_effect(interrupted):
    directory = interrupted()
    apply("second_loss", directory)
    replace(directory / "train.py", 'compile("sgd",', "compile(keras.optimizers.SGD(0.5),")
    log = run(directory, variables=ACCEPT)
    assert "take effect from now on: the loss." in log and "resuming in epoch 3" in log, log
    assert "because the backup replaces them: the learning rate." in log, log
