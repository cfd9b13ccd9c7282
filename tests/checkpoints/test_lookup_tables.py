"""State that a step writes outside of variables survives a restart, or is refused at once."""

import json

import pytest

from .scripts import backups_in, run

pytestmark = pytest.mark.timeout(600)

SCRIPT = """
import json, os, pathlib, signal, time
import keras, numpy as np, tensorflow as tf, tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100, OPTIONS)
noise = iter(tf.data.Dataset.from_tensors(0.0).repeat())

class Counts(keras.Layer):
    def __init__(self):
        super().__init__()
        self.table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)

    def call(self, ids):
        uses = tf.reshape(self.table.lookup(ids), [-1])
        self.table.insert(ids, uses + 1)
        return tf.cast(uses[:, None], "float32") EXTRA

    def compute_output_shape(self, shape):
        return (*shape, 1)

with strategy.scope():
    counts = Counts()
    model = keras.Sequential([keras.Input((), dtype="int64"), counts, keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(1e-4), "mse", jit_compile=False)

def fail(batch, logs):
    step = int(model.optimizer.iterations)
    if strategy.worker_index == 1 and os.environ["TF_SYNCDIST_RESTARTS"] == "0" and step == 6:
        os.kill(os.getpid(), signal.SIGKILL)
    if strategy.worker_index == 1 and step > 8:
        pathlib.Path("back").touch()
    if step > 8 and not os.path.exists("back"):
        time.sleep(1)

callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=fail), BACKUP]
model.fit(np.arange(32), np.zeros(32), 8, 25, verbose=0, callbacks=callbacks)
uses = counts.table.lookup(tf.range(32, dtype=tf.int64)).numpy().tolist()
pathlib.Path(f"{strategy.worker_index}.json").write_text(json.dumps(uses))
"""
BACKUP = 'tf_syncdist.callbacks.BackupAndRestore("backups")'


def write(directory, options="", extra="", backup=BACKUP):
    script = SCRIPT.replace("OPTIONS", options).replace("EXTRA", extra).replace("BACKUP", backup)
    (directory / "train.py").write_text(script)


def test_a_restarted_worker_gets_the_table_from_a_peer(tmp_path):
    write(tmp_path, backup="")
    log = run(tmp_path, workers=2, flags=["--max_restarts=1"], warns=["missing"])
    assert "worker 1 restored its training state from a peer" in log, log
    for worker in (0, 1):
        assert json.loads((tmp_path / f"{worker}.json").read_text()) == [25] * 32, log


@pytest.mark.parametrize(
    ("workers", "script", "cause"),
    [
        (0, {"extra": "+ noise.get_next()"}, "advances an iterator"),
        (2, {"options": "exact=False"}, "differs between the workers"),
    ],
)
def test_state_that_no_backup_can_hold_is_refused(workers, script, cause, tmp_path):
    write(tmp_path, **script)
    log = run(tmp_path, workers=workers, status=1)
    assert "`BackupAndRestore` cannot restore all state" in log and cause in log, log
    assert not backups_in(tmp_path)
