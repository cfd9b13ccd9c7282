"""An unchanged script resumes from the results in format 3, and from the first fingerprints.

`released/5cffa066` is the working directory of programs/released_folds.py, which ran with that
commit on PYTHONPATH and with INTERRUPT=1. `released/7a305c9f` stems likewise from
programs/released_stages.py.
"""

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

from ..multi_worker.harness import environment
from .scripts import RESTORED

HERE = Path(__file__).parent

pytestmark = pytest.mark.skipif(
    not keras.__version__.startswith("3.16."), reason="the results hash a configuration of Keras"
)


def run(directory, status=0, program="released_folds.py", **variables):
    # The fork server would add its own statements to the identity of each call.
    command = [sys.executable, str(HERE / "programs" / program)]
    options = {"cwd": directory, "env": environment() | variables, "timeout": 280}
    ended = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert ended.returncode == status, ended.stderr
    return ended.stderr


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


@pytest.mark.skipif(
    sys.version_info[:2] != (3, 11) or not tf.__version__.startswith("2.22."),
    reason="the fingerprints hash bytecode and graphs",
)
@pytest.mark.parametrize("rate", ["0.1", "0.2"])
def test_fingerprints_by_the_first_rules_are_still_compared(rate, tmp_path):
    shutil.copytree(HERE / "released" / "7a305c9f", tmp_path, dirs_exist_ok=True)
    log = run(tmp_path, program="released_stages.py", SECOND_RATE=rate)
    assert log.count(RESTORED) == 1 and "another run" not in log, log
    expected = "resuming in epoch 2" if rate == "0.1" else "outdated (changed: the value of `rate`"
    assert expected in log, log
