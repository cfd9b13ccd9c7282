"""The conversions in docs/migration.md are correct, and an incomplete one leads to its remedy."""

import re
from pathlib import Path

import numpy as np
import pytest

from .scripts import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = (Path(__file__).parents[2] / "docs" / "migration.md").read_text()
MIRRORED, HOROVOD_FIT, HOROVOD_LOOP = re.findall(r"```python\n(.*?)```", PAGE, re.S)
PROGRAMS = Path(__file__).parent / "programs"


@pytest.mark.release
@pytest.mark.parametrize(
    "script", [MIRRORED, HOROVOD_FIT, HOROVOD_LOOP], ids=["mirrored", "fit", "loop"]
)
def test_a_conversion_gives_the_weights_of_one_process(tmp_path, script):
    script = script.replace(".shuffle(512)", "")
    script = script.replace("\nx = ", "\nkeras.utils.set_random_seed(0)\nx = ")
    script += "if strategy.is_chief: np.save('kernel.npy', model.get_weights()[0])"
    status, output = run(tmp_path, script)
    assert status == 0 and (tmp_path / "model.keras").exists()
    assert "data-parallel" not in output and "custom loop" not in output
    of_job = np.load(tmp_path / "kernel.npy")

    plain = re.sub(r"strategy\.num_\w+", "2", script)
    for ours, instead in {
        "tf_syncdist.SyncReplicasStrategy": "tf.distribute.get_strategy",
        "tf_syncdist.callbacks": "keras.callbacks",
        "strategy.is_chief": "True",
        "strategy.all_gather": "list",
    }.items():
        plain = plain.replace(ours, instead)
    assert run(tmp_path, plain, None)[0] == 0
    np.testing.assert_allclose(of_job, np.load(tmp_path / "kernel.npy"), atol=1e-5)


@pytest.mark.parametrize("decorator", ["@tf.function", ""], ids=["graph", "eager"])
def test_a_loop_without_a_distributed_dataset_is_reported(tmp_path, decorator):
    script = HOROVOD_LOOP.replace("strategy.experimental_distribute_dataset", "")
    status, output = run(tmp_path, script.replace("@tf.function", decorator))
    assert status == 0 and output.count("the loop is not data-parallel") == 1


def test_leftovers_of_a_conversion(tmp_path):
    (tmp_path / "old.keras").write_text("old")
    # One of the checks reads the environment with which the process was started.
    status, output = run(tmp_path, (PROGRAMS / "leftovers.py").read_text(), forks=False)
    assert status == 0 and output.count("] completed") == 2
    assert output.count("another time stamp") == 1
    assert output.count("has removed the launcher's TF_CONFIG") == 2
    assert output.count("this job has only `worker` tasks") == 1
    assert (tmp_path / "old.keras").read_text() == "old"


@pytest.mark.release
def test_verify_compares_at_the_settings_of_the_job(tmp_path):
    status, output = run(tmp_path, (PROGRAMS / "cluster_aware.py").read_text(), "verify")
    assert status == 1
    assert re.findall(r"at train.py:\d+: (\w+)", output) == [*["same"] * 3, *["different"] * 2]
    assert "batches of 16, 16, 16" in output


@pytest.mark.release
def test_verify_compares_a_model_for_one_workers_batch(tmp_path):
    script = MIRRORED.replace("32 * strategy.num_replicas_in_sync", "32").replace(
        "keras.Input((8,))",
        "keras.Input((8,), 32 // strategy.num_replicas_in_sync), keras.layers.Reshape((2, 4)), "
        "keras.layers.SimpleRNN(2, stateful=True)",
    )
    status, output = run(tmp_path, script, "verify")
    assert status == 0 and "fixes the batch size" not in output
    assert "batches of 32, 32, 32" in " ".join(output.split())
