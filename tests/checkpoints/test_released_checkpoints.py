"""Directories that earlier releases have written still resume.

Each folder of `released/` is named after the commit that wrote it. To add one, put that commit on
PYTHONPATH and run this file as a script, with the new folder and `save_freq` as its arguments.
"""

import contextlib
import os
import shutil
import sys
from pathlib import Path

import keras
import numpy as np
import pytest

import tf_syncdist

X = np.sin(np.arange(48, dtype="float32")).reshape(16, 3)


def fit(folder, save_freq="epoch", stops_at=None):
    """Trains 4 epochs of 4 steps; returns the weights and the number of steps that it has run."""
    with tf_syncdist.SyncReplicasStrategy().scope():
        layer = keras.layers.Dense(1, kernel_initializer="ones")
        model = keras.Sequential([keras.Input((3,)), layer])
        model.compile(keras.optimizers.Adam(0.1), "mse")
    steps = []

    def begin_step(batch, logs):
        if int(model.optimizer.iterations.numpy()) == stops_at:
            raise InterruptedError
        steps.append(batch)

    callbacks = [
        tf_syncdist.callbacks.BackupAndRestore(folder, save_freq),
        keras.callbacks.LambdaCallback(on_train_batch_begin=begin_step),
    ]
    with contextlib.suppress(InterruptedError):
        model.fit(X, X[:, :1], 4, epochs=4, shuffle=False, verbose=0, callbacks=callbacks)
    return model.get_weights(), len(steps)


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("whole"))[0]


@pytest.mark.parametrize(
    ("commit", "version", "saved_steps"),
    [("d285cc4", 1, 8), ("64c94d3b", 2, 10), ("f4f9b42e", 2, 10)],
)
def test_a_released_directory_resumes(
    commit, version, saved_steps, uninterrupted, tmp_path, capsys
):
    folder = shutil.copytree(Path(__file__).parent / "released" / commit, tmp_path / "backups")
    (file,) = folder.iterdir()
    assert f"tf_syncdist backup {version}".encode() in file.read_bytes()
    weights, steps = fit(folder)
    assert steps == 16 - saved_steps
    assert capsys.readouterr().err.count("does not record its `fit` call") == 1
    for own, expected in zip(weights, uninterrupted, strict=True):
        np.testing.assert_allclose(own, expected, atol=1e-5)
    assert b"tf_syncdist backup 7" in max(folder.iterdir()).read_bytes()
    # Earlier releases, with which this file runs as a script, lack these modules.
    from tf_syncdist.checkpoints import result_cleanup
    from tf_syncdist.checkpoints.script_backups import script_backups

    own = [(path, name, True) for path, name in script_backups.kept if path == str(folder)]
    result_cleanup.clean_up([result_cleanup.ListedResult(*one) for one in own], True, pytest.fail)
    assert not os.path.exists(folder)


if __name__ == "__main__":
    fit(sys.argv[1], sys.argv[2] if sys.argv[2] == "epoch" else int(sys.argv[2]), stops_at=10)
