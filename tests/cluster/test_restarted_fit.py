"""A job that the launcher starts again goes on where it was."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from ..multi_worker.harness import forking_variables

pytestmark = [pytest.mark.core, pytest.mark.timeout(280)]

FLAGS = ("--num_workers=2", "--max_restarts=2")
SCRIPT = """
    import os, signal, sys, time
    import keras, numpy as np
    import tf_syncdist

    strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100.0)
    keras.utils.set_random_seed(strategy.worker_index)
    with strategy.scope():
        # One kernel is large enough for Adam's update in one pass.
        model = keras.Sequential([keras.Input((3,)), *map(keras.layers.Dense, (128, 128, 1))])
        model.compile("adam", "mse")
    epochs = []

    def note(epoch, logs):
        epochs.append(epoch)
        if (epoch, strategy.is_chief, os.environ["TF_SYNCDIST_RESTARTS"]) == (3, True, "0"):
            os.kill(os.getpid(), signal.SIGKILL)
        if os.environ["TF_SYNCDIST_RESTARTS"] != "0":
            open("rejoined", "w").close()
        # On a slow machine, worker 1 would complete the call before worker 0 has reached it again.
        deadline = time.monotonic() + 150
        while epoch == 4 and not os.path.exists("rejoined"):
            assert time.monotonic() < deadline
            time.sleep(0.1)

    x = np.random.RandomState(0).randn(32, 3).astype("float32")
    model.fit(
        x, x[:, :1], batch_size=4, epochs=5, verbose=0,
        callbacks=[
            tf_syncdist.callbacks.BackupAndRestore("backups"),
            keras.callbacks.LambdaCallback(on_epoch_begin=note),
        ],
    )
    iterations = int(model.optimizer.iterations.numpy())
    sha256 = tf_syncdist.variables_sha256([*model.weights, *model.optimizer.variables])
    print(f"RESULT {epochs} {iterations} {sha256}")
"""


# The script prepares its data for longer than `connect_timeout_seconds`.
SLOW_START = SCRIPT.replace("100.0", "25.0").replace("strategy =", "time.sleep(30); strategy =")


@pytest.mark.parametrize(
    "script",
    [SCRIPT, pytest.param(SLOW_START, marks=pytest.mark.slow)],
    ids=["quick", "slow start"],
)
def test_all_go_on_when_the_worker_with_the_service_was_killed(script, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(textwrap.dedent(script))
    job = subprocess.run(
        [sys.executable, "-m", "tf_syncdist.launch", *FLAGS, "script.py"],
        cwd=tmp_path,
        env=os.environ | forking_variables(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=250,
    )
    assert job.returncode == 0, job.stdout
    assert "worker 0 was killed by SIGKILL; restarting it in 0.5 s (1 of 2)" in job.stdout
    found = dict(re.findall(r"\[worker (\d)\] RESULT (.*)", job.stdout))
    ends = {worker: end.rpartition("]") for worker, end in found.items()}
    # Worker 1 has gone on, as far as it could until the service had ended with worker 0, and worker
    # 0 comes back to its epoch, with its state.
    assert ends["0"][0] in ("[3, 4", "[4") and ends["1"][0] == "[0, 1, 2, 3, 4"
    assert ends["0"][2] == ends["1"][2] and ends["0"][2].startswith(" 40 ")
    assert not (tmp_path / "backups").exists()
