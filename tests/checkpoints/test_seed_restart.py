"""A resumed script repeats its random choices, or raises before it trains."""

import json
import re

import pytest

from .scripts import backups_in, run

pytestmark = pytest.mark.timeout(900)

# Each weight counts how often its example was trained on.
SCRIPT = """
import json, os, pathlib, random
import keras, numpy as np, tensorflow as tf, tf_syncdist

rows = np.random.permutation(40)
strategy = tf_syncdist.STRATEGY(connect_timeout_seconds=100)
random.shuffle(rows)
rows = tf.random.shuffle(rows).numpy()
SPLIT
x = np.eye(40, dtype="float32")[rows]
batch_size = BATCH_SIZE
data = tf.data.Dataset.from_tensor_slices((x, x[:, 0])).shuffle(40).batch(batch_size)
with strategy.scope():
    counts = keras.layers.Dense(1, None, False, "zeros")
    model = keras.Sequential([keras.Input((40,)), counts])
    model.compile(keras.optimizers.SGD(float(batch_size)), lambda _, output: -output)

def interrupt(batch, logs):
    if int(model.optimizer.iterations) == 6 and not os.path.exists("first.json"):
        raise SystemExit(143)

callbacks = [
    tf_syncdist.callbacks.BackupAndRestore("backups", save_freq=1),
    keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt),
]
pathlib.Path(f"rows-{strategy.worker_index}.json").write_text(json.dumps(rows.tolist()))
model.fit(data, epochs=3, verbose=0, callbacks=callbacks)
if strategy.is_chief:
    pathlib.Path("uses.json").write_text(json.dumps(counts.kernel.numpy().round(3).ravel().tolist()))
"""
RESTART = "starting the script again with the random seed of its backup"


def write(directory, split="rows = rows[:32]", strategy="SyncReplicasStrategy", batch_size="8"):
    script = SCRIPT.replace("SPLIT", split).replace("STRATEGY", strategy)
    (directory / "train.py").write_text(script.replace("BATCH_SIZE", batch_size))


def interrupt(directory, workers):
    start(directory, workers, status=143)
    (directory / "rows-0.json").rename(directory / "first.json")


def start(directory, workers, status=0, **variables):
    return run(directory, workers=workers, status=status, variables=variables)


def read(directory, name):
    return json.loads((directory / f"{name}.json").read_text())


def assert_exact_uses(directory):
    first = read(directory, "first")
    assert read(directory, "rows-0") == first
    assert read(directory, "uses") == [3 * (row in first) for row in range(40)]


@pytest.mark.parametrize(
    ("before", "after", "flag"), [(2, 2, "--max_restarts=2"), (0, 2, "--num_ps=1")]
)
def test_the_launcher_starts_the_script_again_with_the_seed(before, after, flag, tmp_path):
    write(tmp_path)
    interrupt(tmp_path, before)
    log = run(tmp_path, workers=after, flags=[flag])
    # Only an aggregator's detailed log records the first start's end as a failure.
    assert log.count(RESTART) == 1 and not re.search(r"(?m)^(?!\[ps).*(failed|Traceback)", log), log
    assert "would recur" not in log, log
    assert_exact_uses(tmp_path)


def test_an_asynchronous_job_starts_again_too(tmp_path):
    write(tmp_path)
    interrupt(tmp_path, 0)
    write(tmp_path, strategy="AsyncStrategy")
    log = start(tmp_path, 2)
    assert log.count(RESTART) == 1 and "resuming in epoch" in log and "Traceback" not in log, log
    assert read(tmp_path, "rows-0") == read(tmp_path, "rows-1") == read(tmp_path, "first")


@pytest.mark.parametrize("split", ["rows = rows[:32]", ""], ids=["split", "only shuffled"])
def test_without_the_launcher_the_error_names_the_seed(split, tmp_path):
    write(tmp_path, split)
    interrupt(tmp_path, 0)
    stored = backups_in(tmp_path)
    (seed,) = re.findall(r"TF_SYNCDIST_SEED=([\w-]+)", start(tmp_path, 0, status=1))
    assert backups_in(tmp_path) == stored
    start(tmp_path, 0, TF_SYNCDIST_SEED=seed)
    assert_exact_uses(tmp_path)


def test_a_split_that_no_seed_repeats_raises(tmp_path):
    write(tmp_path, "rows = np.random.default_rng().permutation(40)[:32]")
    interrupt(tmp_path, 1)
    log = start(tmp_path, 1, status=1)
    assert log.count(RESTART) == 1 and "a generator that has no seed" in log, log


def test_a_cache_that_an_edit_adds_keeps_the_position_in_the_epoch(tmp_path):
    write(tmp_path, "keras.utils.set_random_seed(0); rows = np.arange(32)")
    interrupt(tmp_path, 0)
    script = tmp_path / "train.py"
    script.write_text(script.read_text().replace(").shuffle(40)", ").cache().shuffle(40)"))
    assert RESTART not in start(tmp_path, 1)
    assert_exact_uses(tmp_path)


def test_the_rate_and_the_batch_size_follow_the_number_of_workers(tmp_path):
    write(tmp_path, batch_size="4 * strategy.num_workers")
    interrupt(tmp_path, 2)
    assert "epoch 2 starts again" in start(tmp_path, 1)
    # The interrupted epoch had taken two steps of eight examples.
    assert sorted(read(tmp_path, "uses")) == [0] * 8 + [3] * 16 + [4] * 16
