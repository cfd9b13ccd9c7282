"""Backups of one process: what is in them, and what is not accepted as one."""

import json
import pickle
import shutil
import subprocess
import sys
import uuid
import zipfile
from pathlib import Path
from typing import Any

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.callbacks import BackupAndRestore
from tf_syncdist.checkpoints import backups_command
from tf_syncdist.checkpoints.storage.gfile import GfileStorage
from tf_syncdist.errors import BackupError

STEPS, EPOCHS = 5, 4
X = np.random.RandomState(0).randn(4 * STEPS, 3).astype("float32")
Y = X[:, :1] ** 2


def build(optimizer: Any = "adam", dtype: str | None = None, units: int = 8) -> keras.Model:
    keras.utils.set_random_seed(7)
    model = keras.Sequential(
        [
            keras.Input((3,)),
            keras.layers.Dense(units, dtype=dtype),
            keras.layers.BatchNormalization(),
            keras.layers.Dropout(0.3),
            keras.layers.Dense(1, dtype=dtype),
        ]
    )
    model.compile(optimizer, "mse")
    return model


class Stops(keras.callbacks.Callback):
    """Ends a fit by an exception, in the middle of an epoch."""

    def __init__(self, epoch: int, batch: int = 2) -> None:
        super().__init__()
        self.at = (epoch, batch)

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self.epoch = epoch

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if (self.epoch, batch) == self.at:
            raise InterruptedError


def fit(model: keras.Model, *callbacks: keras.callbacks.Callback, epochs: int = EPOCHS) -> dict:
    found = model.fit(
        X, Y, batch_size=4, epochs=epochs, shuffle=False, verbose=0, callbacks=list(callbacks)
    )
    return found.history


def values(model: keras.Model) -> list[np.ndarray]:
    return [np.asarray(v.numpy()) for v in (*model.variables, *model.optimizer.variables)]


def interrupted(path: Path, epoch: int, batch: int = 2, **kwargs: Any) -> None:
    with pytest.raises(InterruptedError):
        fit(build(), BackupAndRestore(path, **kwargs), Stops(epoch, batch))


@pytest.fixture(scope="module")
def first_epoch(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The backup of a training that was interrupted in its second epoch."""
    directory = tmp_path_factory.mktemp("first_epoch")
    interrupted(directory, 1)
    (file,) = directory.iterdir()
    return file


OPTIMIZERS = {
    "averaged": lambda: keras.optimizers.AdamW(0.01, use_ema=True, ema_overwrite_frequency=3),
    "scaled": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam(0.01)),
    "scheduled and accumulating": lambda: keras.optimizers.SGD(
        keras.optimizers.schedules.CosineDecay(0.1, 20), momentum=0.9, gradient_accumulation_steps=2
    ),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_goes_on_as_if_nothing_had_happened(name: str, tmp_path: Path) -> None:
    whole = build(OPTIMIZERS[name]())
    history = fit(whole)
    first = build(OPTIMIZERS[name]())
    with pytest.raises(InterruptedError):
        fit(first, BackupAndRestore(tmp_path / "at"), Stops(2))
    second = build(OPTIMIZERS[name]())
    rest = fit(second, BackupAndRestore(tmp_path / "at"))
    assert rest["loss"] == pytest.approx(history["loss"][2:], rel=1e-5)
    # The dropped units, too, are those that they would have been.
    for one, other in zip(values(whole), values(second), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-6)
    assert not (tmp_path / "at").exists()


def test_bfloat16_and_learning_rates_are_kept(tmp_path: Path) -> None:
    first = build(dtype="bfloat16")
    with pytest.raises(InterruptedError):
        fit(
            first,
            keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.5**epoch),
            BackupAndRestore(tmp_path),
            Stops(1, 0),
        )
    second = build(dtype="bfloat16")
    backup = BackupAndRestore(tmp_path)
    backup.set_model(second)
    backup.set_params({"epochs": EPOCHS})
    backup.on_train_begin()
    assert float(second.optimizer.learning_rate.numpy()) == 1.0
    assert second.variables[0].dtype == "bfloat16"
    assert int(second.optimizer.iterations.numpy()) == STEPS
    assert second._initial_epoch == 1


def test_so_many_backups_stay(tmp_path: Path) -> None:
    interrupted(tmp_path, 3, keep=2)
    _, newest = sorted(tmp_path.iterdir())
    newest.unlink()
    assert len(fit(build(), BackupAndRestore(tmp_path))["loss"]) == 2


def test_a_shorter_fit_keeps_the_backup_of_a_longer_one(tmp_path: Path, caplog: Any) -> None:
    whole = build()
    fit(whole)
    interrupted(tmp_path, 3)
    model = build()
    fit(model, BackupAndRestore(tmp_path), epochs=1)
    assert "further than the 1 epochs" in caplog.text
    assert len(fit(model, BackupAndRestore(tmp_path))["loss"]) == 1
    for one, other in zip(values(whole), values(model), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-6)
    assert not tmp_path.exists()


def test_what_a_killed_save_left_is_tidied_up_and_other_files_stay(
    tmp_path: Path, first_epoch: Path
) -> None:
    shutil.copy(first_epoch, tmp_path)
    (tmp_path / "backup-abc.unfinished").write_bytes(b"half")
    (tmp_path / "mine.txt").write_text("keep")
    assert len(fit(build(), BackupAndRestore(tmp_path))["loss"]) == 3
    assert [p.name for p in tmp_path.iterdir()] == ["mine.txt"]


def test_a_directory_of_another_file_system_does_as_well(tmp_path: Path) -> None:
    folder = f"ram://{uuid.uuid4().hex}/backups"
    interrupted(folder, 3, keep=2)
    _, newest = sorted(tf.io.gfile.listdir(folder))
    with tf.io.gfile.GFile(f"{folder}/backup-abc.unfinished", "wb") as file:
        file.write(b"half")
    assert len(fit(build(), BackupAndRestore(folder))["loss"]) == 1
    assert not tf.io.gfile.exists(f"{folder}/{newest}")
    interrupted(folder, 1)
    (name,) = [n for n in tf.io.gfile.listdir(folder) if n.endswith(".npz")]
    tf.io.gfile.remove(f"{folder}/{name}")
    with tf.io.gfile.GFile(f"{folder}/{name}", "wb") as file:
        file.write(b"damaged")
    with pytest.raises(BackupError, match=f"{folder}/{name}"):
        fit(build(), BackupAndRestore(folder))


def test_a_url_that_only_fsspec_knows_does_as_well() -> None:
    memory = pytest.importorskip("fsspec").filesystem("memory")
    folder = f"memory://{uuid.uuid4().hex}/backups"
    interrupted(folder, 3, keep=2)
    assert len(memory.find(folder)) == 2
    assert len(fit(build(), BackupAndRestore(folder))["loss"]) == 1
    assert memory.find(folder) == []


@pytest.mark.parametrize(
    ("directory", "why"),
    [
        ("nowhere://bucket/backups", "file system that TensorFlow supports"),
        (Path("ram://a"), "string"),
        ("simplecache::memory://bucket/backups", "chained URL"),
    ],
)
def test_a_directory_that_cannot_be_reached_is_refused(directory: str | Path, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        BackupAndRestore(directory)


def test_a_file_of_the_first_format_opens_whole(tmp_path: Path) -> None:
    """Written here by hand as the first release did, so that nothing else may come to be read."""
    model = build("sgd")
    variables = [*model.variables, *model.optimizer.variables]
    stored = [np.full(v.shape, i, v.dtype) for i, v in enumerate(variables)]
    described = [(v.path, v.dtype, tuple(v.shape)) for v in variables]
    contents = {"format": "tf_syncdist backup 1", "epoch": EPOCHS, "variables": described}
    arrays = {f"variable_{i}": value for i, value in enumerate(stored)}
    text = np.frombuffer(json.dumps(contents).encode(), np.uint8)
    np.savez(tmp_path / "backup-00000003.npz", contents=text, **arrays)
    assert fit(model, BackupAndRestore(tmp_path, delete_checkpoint=False)) == {}
    for one, other in zip(stored, values(model), strict=True):
        np.testing.assert_array_equal(one, other)


class Harm:
    """Must never come to life."""

    def __reduce__(self) -> tuple:
        return (pytest.fail, ("a file was unpickled",))


def spoil(path: Path, how: str) -> None:
    if how == "cut":
        path.write_bytes(path.read_bytes()[:-100])
    elif how == "flipped":
        data = bytearray(path.read_bytes())
        data[data.index(b"kernel")] ^= 1
        path.write_bytes(data)
    elif how == "empty":
        path.write_bytes(b"")
    elif how == "pickle":
        path.write_bytes(pickle.dumps(Harm()))
    elif how == "pickled array":
        with zipfile.ZipFile(path, "w") as archive, archive.open("contents.npy", "w") as file:
            np.lib.format.write_array(file, np.array([Harm()], dtype=object))
    elif how == "foreign":
        np.savez(path, contents=np.frombuffer(b'{"format": "other"}', np.uint8))


@pytest.mark.parametrize("how", ["cut", "flipped", "empty", "pickle", "pickled array", "foreign"])
def test_a_damaged_or_foreign_file_is_an_error_that_names_it(
    how: str, tmp_path: Path, first_epoch: Path
) -> None:
    shutil.copy(first_epoch, tmp_path)
    (file,) = tmp_path.iterdir()
    spoil(file, how)
    model = build()
    before = values(model)
    with pytest.raises(BackupError, match="Delete it to resume") as error:
        fit(model, BackupAndRestore(tmp_path))
    assert str(file) in str(error.value)
    for one, other in zip(before, values(model), strict=False):
        np.testing.assert_array_equal(one, other)
    assert file.exists()


def test_a_backup_of_another_model_is_an_error_that_names_the_difference(
    tmp_path: Path, first_epoch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(first_epoch, tmp_path)
    with pytest.raises(BackupError, match="changed: the layers"):
        fit(build(units=9), BackupAndRestore(tmp_path))
    with pytest.raises(BackupError, match="the optimizer"):
        fit(build("sgd"), BackupAndRestore(tmp_path))
    monkeypatch.setenv("TF_SYNCDIST_ACCEPT_BACKUPS", "1")
    with pytest.raises(BackupError, match=r"kernel.*\(3, 9\).*\(3, 8\)"):
        fit(build(units=9), BackupAndRestore(tmp_path))


@pytest.mark.parametrize(
    "arguments",
    [{"directory": ""}, {"save_freq": 0}, {"save_freq": "batch"}, {"save_freq": True}, {"keep": 0}],
)
def test_wrong_arguments_are_refused(arguments: dict, tmp_path: Path) -> None:
    (name,) = arguments
    with pytest.raises(ValueError, match=f"`{name}` must be"):
        BackupAndRestore(**{"directory": tmp_path, **arguments})


def test_a_model_without_variables_is_refused(tmp_path: Path) -> None:
    model = keras.Sequential([keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    with pytest.raises(ValueError, match="is not built"):
        fit(model, BackupAndRestore(tmp_path))


def test_python_holds_no_remote_file_open_during_an_upload(tmp_path: Path) -> None:
    def contents(file: Any) -> None:
        file.write(memoryview(b"data"))
        assert not (tmp_path / "backup").exists()

    GfileStorage(f"file://{tmp_path}").write("backup", contents)
    assert (tmp_path / "backup").read_bytes() == b"data"


TABLES = {
    "mutable": lambda: tf.lookup.experimental.MutableHashTable(tf.string, tf.float32, 0.0),
    "dense": lambda: tf.lookup.experimental.DenseHashTable(
        tf.string, tf.float32, 0.0, "empty", "deleted", initial_num_buckets=8
    ),
}


class CountsUses(keras.layers.Layer):
    def __init__(self, table):
        super().__init__()
        self.table = table

    def call(self, x):
        keys = tf.as_string(x[:, 0])
        uses = tf.reshape(self.table.lookup(keys), [-1])
        self.table.insert(keys, uses + 1)
        return x + uses[:, None]

    def compute_output_shape(self, shape):
        return shape


@pytest.mark.parametrize("kind", TABLES)
def test_a_lookup_table_that_the_step_writes_is_restored(kind, tmp_path):
    def counting():
        keras.utils.set_random_seed(7)
        layers = [keras.Input((3,)), CountsUses(TABLES[kind]()), keras.layers.Dense(1)]
        model = keras.Sequential(layers)
        model.compile("sgd", "mse", jit_compile=False)
        return model

    expected = fit(counting())["loss"]
    with pytest.raises(InterruptedError):
        fit(counting(), BackupAndRestore(tmp_path), Stops(2))
    resumed = counting()
    assert fit(resumed, BackupAndRestore(tmp_path))["loss"] == pytest.approx(expected[2:])
    assert set(resumed.layers[0].table.lookup(tf.as_string(X[:, 0])).numpy()) == {EPOCHS}


def test_the_listing_does_not_import_tensorflow(first_epoch):
    code = (
        "import sys; from tf_syncdist.checkpoints import backups_command as command; "
        "sys.exit(command.main(sys.argv[1:]) or 'tensorflow' in sys.modules)"
    )
    command = [sys.executable, "-c", code, first_epoch.parent]
    listing = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    _, row = listing.stdout.splitlines()
    assert row.split()[:4] == [first_epoch.name, "1", "2", "0"]
    assert row.endswith("next to resume")


def test_training_resumes_from_the_chosen_backup(tmp_path, capsys):
    expected = fit(build())["loss"]
    interrupted(tmp_path, 3, keep=3)
    oldest, damaged, _ = before = sorted(tmp_path.glob("*.npz"))
    damaged.write_bytes(damaged.read_bytes()[:-100])
    assert backups_command.main([str(tmp_path), "--use", damaged.name]) == 2
    assert "which is damaged" in capsys.readouterr().err

    assert backups_command.main([str(tmp_path), "--use", str(oldest)]) == 0
    assert all(file.exists() for file in before)
    capsys.readouterr()
    assert backups_command.main([str(tmp_path)]) == 0
    rows = [row.split(maxsplit=5) for row in capsys.readouterr().out.splitlines()[1:]]
    assert [(row[2], row[5]) for row in rows] == [
        ("2", "older"),
        ("?", "damaged"),
        ("4", "older"),
        ("2", "next to resume"),
    ]
    resumed = fit(build(), BackupAndRestore(tmp_path, keep=3))["loss"]
    assert resumed == pytest.approx(expected[1:], rel=1e-5)
