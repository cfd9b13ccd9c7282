"""The parts of a checkpoint, and what one worker does with backups that do not fit."""

import errno
import io
import json
import os
import re

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.callbacks import BackupAndRestore
from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.backup_schedule import BackupOptions, BackupSchedule
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.errors import BackupError

X = np.random.RandomState(0).randn(20, 3).astype("float32")


def test_a_tree_comes_back_with_its_types():
    half = np.arange(3).astype(tf.bfloat16.as_numpy_dtype)
    plain = {("key", 1): [None, True, 2**70, float("inf"), "text", b"\0"], "dict": {"tuple": ()}}
    found, arrays = state_tree.from_bytes(state_tree.to_bytes((plain, [half, np.float32(2)])))
    assert found == plain
    assert arrays[0].dtype == half.dtype and arrays[0].tolist() == half.tolist()
    assert type(arrays[1]) is np.float32


def test_a_result_of_format_3_becomes_one_that_the_current_format_can_hold():
    callbacks = {"states": {}, "attributes": {("Counter", 0): {"seen": 2}}, "saves": {}}
    result = {"callbacks": callbacks, "other_variables": [], "earlier_files": {"best": b"model"}}
    fields = {"epoch": 2, "callbacks": {}, "owner": ((0,) * 6, 0, True), "result": result}
    read = Checkpoint.from_bytes(state_tree.to_bytes(fields | {"format": "tf_syncdist backup 3"}))
    assert read.result["callbacks"]["script"]["attributes"] == {
        ("Counter", 0): ("edit", ({"seen": ("fill", 2)}, []))
    }
    assert read.result["callbacks"]["saves"]["best"][-1] == b"model" and read.result["spares_files"]
    # The first files of that format lack these.
    assert not any(read.result[name] for name in ("calls", "earlier_backups", "python_states"))
    copy = io.BytesIO()
    read.write(copy)
    assert Checkpoint.from_bytes(copy.getvalue()) == read
    # Earlier releases have copied such a checkpoint without converting its result.
    copied = state_tree.to_bytes(fields | {"format": "tf_syncdist backup 6"})
    assert Checkpoint.from_bytes(copied) == read


def stored_owner(version, fingerprint):
    owner = ((0,) * 6, 0, False, fingerprint, 3)
    fields = {"format": f"tf_syncdist backup {version}", "epoch": 1, "owner": owner}
    return BackupOwner.parse(Checkpoint.from_bytes(state_tree.to_bytes(fields)).owner)


def test_an_owner_of_format_5_may_lack_its_fingerprint():
    owner = stored_owner(5, None)
    assert not owner.fingerprint.is_known and owner.epochs == 3


def test_a_fingerprint_of_format_4_may_lack_the_loaded_weights():
    found = stored_owner(4, ({}, {}, {}, [], 0, [7], True, False, False, [])).fingerprint
    assert (found.loaded, found.earlier_calls, found.follows_result) == ((), [7], True)


def test_a_shrinking_job_keeps_its_recent_checkpoint():
    options = BackupOptions("backups", "epoch", 1, True, None, 25)
    schedule = BackupSchedule(options, needs_all=True)
    assert schedule.admit(100.0, [0, 1], is_for_signal=True)
    assert not schedule.admit(105.0, [0])
    assert schedule.admit(111.0, [0])
    assert schedule.admit(112.0, [0, 1])
    # Without a signal, a worker has crashed, and the others' progress counts.
    assert schedule.admit(113.0, [1])


def test_a_signaled_worker_judges_a_checkpoint_by_the_time_of_its_signal():
    schedule = BackupSchedule(BackupOptions("backups", "epoch", 1, True, None, 25), needs_all=True)
    # The other worker was signaled before it had begun to train, and the first step is slow.
    schedule.begin(100.0, [0, 1])
    assert not schedule.admit(120.0, [0], signaled_at=101.0)
    assert schedule.admit(120.0, [0], signaled_at=119.0)


class Interrupt(keras.callbacks.Callback):
    """Ends a `fit` before its eighth step."""

    def on_train_batch_begin(self, batch, logs=None):
        if int(self.model.optimizer.iterations.numpy()) == 7:
            raise InterruptedError


class TwoOptimizers(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
        kernel, bias = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply([kernel], self.trainable_variables[:1])
        self.second.apply([bias], self.trainable_variables[1:])
        return {"loss": loss}


def fit(folder, *callbacks, kind=keras.Sequential, x=X, batch_size=4, save_freq=1, **options):
    keras.utils.set_random_seed(0)
    with tf_syncdist.SyncReplicasStrategy().scope():
        model = kind([keras.Input((3,)), keras.layers.Dense(1)])
        model.second = keras.optimizers.Adam(0.1)
        model.compile("sgd", "mse")
        model.optimizer.build(model.trainable_variables[: 1 if kind is TwoOptimizers else 2])
    callbacks = [BackupAndRestore(folder, save_freq, **options), *callbacks]
    model.fit(x, x[:, :1], batch_size=batch_size, epochs=3, verbose=0, callbacks=callbacks)
    return model


def interrupted(folder, *callbacks, **options):
    with pytest.raises(InterruptedError):
        fit(folder, Interrupt(), *callbacks, **options)


def test_a_second_optimizer_is_restored(tmp_path):
    expected = fit(tmp_path, kind=TwoOptimizers).get_weights()
    interrupted(tmp_path, kind=TwoOptimizers)
    np.testing.assert_equal(fit(tmp_path, kind=TwoOptimizers).get_weights(), expected)


def test_a_fit_that_has_stopped_early_is_not_continued(tmp_path):
    for _ in range(2):
        stopper = keras.callbacks.EarlyStopping("loss", min_delta=100.0, patience=1)
        model = fit(tmp_path, stopper, delete_checkpoint=False)
        assert model.history.epoch == [0, 1]
        assert int(model.optimizer.iterations.numpy()) == 10


def test_another_batch_size_is_refused_within_an_epoch(tmp_path):
    interrupted(tmp_path)
    with pytest.raises(BackupError, match="batch size is 5 in this program and 4 in the backup"):
        fit(tmp_path, batch_size=5)
    assert int(fit(tmp_path).optimizer.iterations.numpy()) == 15


def test_an_interrupted_epoch_starts_again_if_the_data_has_grown(tmp_path, capfd):
    interrupted(tmp_path)
    model, log = fit(tmp_path, x=np.concatenate([X, X[:4]])), capfd.readouterr().err
    kept = int(re.search(r"epoch 2 starts again.* keep the (\d) step", log)[1])
    assert int(model.optimizer.iterations.numpy()) == 5 + kept + 2 * 6
    assert model.history.epoch == [0, 1, 2] and "resuming in epoch 2 from" in log


def test_other_data_is_reported_between_epochs(tmp_path, capfd):
    interrupted(tmp_path, save_freq="epoch")
    assert int(fit(tmp_path, batch_size=5).optimizer.iterations.numpy()) == 5 + 2 * 4
    assert "the batch size is 5 in this program and 4 in the backup" in capfd.readouterr().err


def test_a_full_disk_loses_no_backup(tmp_path, monkeypatch, capfd):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    fills = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, _: epoch and monkeypatch.setattr(os, "fsync", full)
    )
    interrupted(tmp_path, fills)
    monkeypatch.undo()
    assert "No space left on device. Training continues" in capfd.readouterr().err
    assert len(list(tmp_path.iterdir())) == 1
    assert int(fit(tmp_path).optimizer.iterations.numpy()) == 15


def test_a_failed_last_write_says_from_where_the_job_resumes(tmp_path, monkeypatch, capfd):
    def denied(*_):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    revokes = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, _: epoch == 2 and monkeypatch.setattr(os, "fsync", denied)
    )
    fit(tmp_path, revokes, save_freq="epoch", delete_checkpoint=False)
    (file,) = tmp_path.iterdir()
    assert f"without this backup; a restarted job resumes from {file}" in capfd.readouterr().err


def test_a_state_that_needs_pickle_is_refused(tmp_path):
    callback = keras.callbacks.Callback()
    callback.get_backup_state = lambda: {"seen": {1, 2}}
    with pytest.raises(TypeError, match="get_backup_state` must .* Received: a value of type set"):
        fit(tmp_path, callback)


def test_a_file_of_format_1_resumes_and_is_followed_by_format_7(tmp_path, tmp_path_factory):
    model = fit(tmp_path_factory.mktemp("model"))
    variables = [*model.variables, *model.optimizer.variables]
    described = [(v.path, v.dtype, tuple(v.shape)) for v in variables]
    contents = {"format": "tf_syncdist backup 1", "epoch": 1, "variables": described}
    arrays = {f"variable_{i}": v.numpy() for i, v in enumerate(variables)}
    arrays[f"variable_{len(model.variables)}"] = np.array(5)
    tmp_path.mkdir(exist_ok=True)
    text = np.frombuffer(json.dumps(contents).encode(), np.uint8)
    np.savez(tmp_path / "backup-00000000.npz", contents=text, **arrays)
    interrupted(tmp_path)
    (file,) = tmp_path.iterdir()
    assert b"tf_syncdist backup 7" in file.read_bytes()
    assert int(fit(tmp_path).optimizer.iterations.numpy()) == 15
