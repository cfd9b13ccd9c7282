"""An unchanged script resumes from the results in format 3, and from the first fingerprints.

`released/5cffa066` is the working directory of programs/released_folds.py, which ran with that
commit on PYTHONPATH and with INTERRUPT=1. `released/7a305c9f` stems likewise from
programs/released_stages.py, `released/66acf5f9` from programs/released_gather.py, and
`released/695d19d3`, `75b95427`, `45f04fc7`, `e1c09790`, `070333cd`, `e3d51788` and `e8bed77a` from
programs/released_subclassed.py.
"""

import json
import pickle
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import keras
import numpy as np
import pytest

import tf_syncdist
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs

from ..multi_worker.harness import Processes
from .scripts import RESTORED

HERE = Path(__file__).parent

pytestmark = pytest.mark.skipif(
    not keras.__version__.startswith("3.16."), reason="the results hash a configuration of Keras"
)


def run(directory, status=0, program="released_folds.py", **variables):
    command = [str(HERE / "programs" / program)]
    with Processes(directory) as processes:
        # The fork server's own statements would be part of the identity of each call.
        processes.start("job", command, variables | {"TF_SYNCDIST_TEST_HIDES_SERVER": "1"})
        processes.wait(280, {"job": status})
    log = processes.text("job")
    (directory / "job.log").unlink()
    return log


def assert_best_models(directory, folds):
    """Compares each fold's best model with one epoch of SGD."""
    x = np.sin(np.arange(48)).reshape(16, 3)
    for fold in folds:
        kernel, bias = np.ones(3), 0.0
        for batch in x.reshape(4, 4, 3):
            errors = batch @ kernel + bias - batch[:, fold]
            kernel, bias = kernel - 0.2 * errors @ batch / 4, bias - 0.2 * errors.mean()
        saved = json.loads((directory / f"{fold}.json").read_text())
        np.testing.assert_allclose(saved, kernel, atol=1e-5)


@pytest.fixture
def directory(tmp_path):
    return shutil.copytree(HERE / "released" / "5cffa066", tmp_path, dirs_exist_ok=True)


def test_the_only_copy_of_the_best_model_survives_the_restored_folds(directory):
    run(directory, -signal.SIGINT, INTERRUPT="1")
    log = run(directory)
    assert log.count(RESTORED) == 2 and "resuming in epoch 3" in log, log
    assert "cannot check whether the script's code" in log
    assert_best_models(directory, range(3))
    left = sorted(path.name for path in directory.iterdir())
    assert left == ["0.json", "1.json", "2.json", "best.weights.h5"]


def test_a_script_may_skip_its_finished_folds(directory):
    log = run(directory, SKIP="0")
    assert log.count(RESTORED) == 1 and "resuming in epoch 3" in log, log
    assert_best_models(directory, [1, 2])
    assert not (directory / "backups").exists()


def test_fingerprints_by_the_first_rules_resume(tmp_path):
    shutil.copytree(HERE / "released" / "7a305c9f", tmp_path, dirs_exist_ok=True)
    log = run(tmp_path, program="released_stages.py")
    assert log.count(RESTORED) == 1 and "earlier run" not in log, log
    assert "resuming in epoch 2" in log and "cannot check whether configuration files" in log, log


def test_a_backup_resumes_although_a_layer_names_a_moved_module(tmp_path):
    shutil.copytree(HERE / "released" / "66acf5f9", tmp_path, dirs_exist_ok=True)
    log = run(tmp_path, program="released_gather.py")
    assert "resuming in epoch 2" in log and "outdated" not in log and "earlier run" not in log, log


def test_format_4_restores_an_unseeded_subclassed_model_and_its_callbacks(tmp_path):
    shutil.copytree(HERE / "released" / "695d19d3", tmp_path, dirs_exist_ok=True)
    log = run(tmp_path, program="released_subclassed.py")
    assert log.count(RESTORED) == 1 and "resuming in epoch 4" in log and "outdated" not in log, log
    assert "epochs [0, 1]" in log, log
    # The checkpoint lacks the attributes, so `on_train_begin` still sees the restored optimizer.
    assert "from step 9: epochs [3]" in log and "see only the remaining epochs: Counter" in log, log


@pytest.mark.parametrize(
    "commit",
    [
        *(pytest.param(c, marks=pytest.mark.release) for c in ("75b95427", "45f04fc7", "e1c09790")),
        *("070333cd", "e3d51788", "e8bed77a"),
    ],
)
def test_the_files_of_formats_3_to_7_resume(commit, tmp_path):
    shutil.copytree(HERE / "released" / commit, tmp_path, dirs_exist_ok=True)
    log = run(tmp_path, program="released_subclassed.py")
    assert log.count(RESTORED) == 1 and "resuming in epoch 4" in log and "outdated" not in log, log
    assert not (tmp_path / "backups").exists()


def test_format_6_keeps_the_hashes_that_still_compare():
    file = max((HERE / "released" / "e3d51788" / "backups").iterdir())
    stored = BackupOwner.parse(Checkpoint.from_bytes(file.read_bytes()).owner).fingerprint
    model, x = keras.Sequential(), np.arange(24, dtype="float32").reshape(24, 1) / 32
    model.compile("sgd", "mse")

    def changes(**changed):
        arguments = {"x": x, "y": x, "batch_size": 8}
        own = CallInputs([model], arguments | changed).fingerprint()
        return own.experiment.changes(stored.experiment)

    assert changes() == []
    assert changes(batch_size=4, y=-x) == ["the argument `batch_size`", "the training data"]


def test_a_saved_model_loads_although_a_layer_names_a_moved_module():
    path = HERE / "released" / "66acf5f9" / "model.keras"
    model = keras.saving.load_model(path, {"gather_batch": tf_syncdist.gather_batch})
    assert model.layers[-1].function is tf_syncdist.gather_batch


def test_pickles_of_moved_classes_and_functions_load():
    stored = pickle.loads((HERE / "released" / "66acf5f9" / "objects.pickle").read_bytes())
    assert len(stored["definitions"]) == 10
    assert all(each is getattr(tf_syncdist, each.__name__) for each in stored["definitions"])
    assert stored["compression"] == tf_syncdist.LowRankCompression(rank=4)
    assert stored["callback"].options.keep == 3


def test_a_pickle_can_be_the_first_to_import_the_package():
    code = "import pickle, sys; assert pickle.loads(sys.stdin.buffer.read()).__name__ == 'run'"
    stored = b"ctf_syncdist.functions.caller\nrun\n."
    subprocess.run([sys.executable, "-c", code], input=stored, check=True, timeout=60)
