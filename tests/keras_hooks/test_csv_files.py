"""A `CSVLogger` file gets each epoch of a training once, and keeps the rows of other trainings."""

import sys
import types

import keras
import pytest

from tf_syncdist.keras_hooks.csv_files import CsvFiles

HEADER = "epoch,loss,time"


def files_of(logger, losses, start=None):
    """Returns the files of a `fit` that has completed some epochs, after `start` other rows."""
    state = types.SimpleNamespace(
        logs={epoch: {"loss": loss, "time": 0} for epoch, loss in losses.items()},
        columns={logger.filename: ["loss", "time"]},
        first_rows={},
        saves=types.SimpleNamespace(silenced=()),
    )
    files = CsvFiles([logger], state)
    if start is not None:
        state.first_rows[logger.filename] = start
    return files


def write(path, rows):
    path.write_text("\n".join([HEADER, *rows.split(), ""]))


# The rows in the file, the rows before the training on the checkpoint's host, and the result.
RESUMES = {
    "rows after the checkpoint": ("0,5,1 1,4,1 2,9,1 3,9,1", 0, "0,5,1 1,4,1"),
    "missed epochs": ("0,5,1", 0, "0,5,1 1,4,0"),
    "an earlier call": ("0,7,1 1,6,1 0,5,1 1,4,1 2,9,1", 2, "0,7,1 1,6,1 0,5,1 1,4,1"),
    "an equal earlier call": ("0,5,1 1,4,1 0,5,2", 2, "0,5,1 1,4,1 0,5,2 1,4,0"),
    "other rows on this host": ("0,7,1 1,6,1 0,5,1", 0, "0,7,1 1,6,1 0,5,1 1,4,0"),
    "a host that missed it all": ("0,7,1 1,6,1", 0, "0,7,1 1,6,1 0,5,0 1,4,0"),
    "rows of a stand-in": ("0,5,1 1,4,1 0,5,2 1,4,2", 0, "0,5,1 1,4,1"),
}


@pytest.mark.parametrize("append", [False, True])
@pytest.mark.parametrize("case", RESUMES)
def test_a_resumed_logger_continues_after_the_completed_epochs(case, append, tmp_path):
    found, start, expected = RESUMES[case]
    write(path := tmp_path / "log.csv", found)
    logger = keras.callbacks.CSVLogger(path, append=append)
    files = files_of(logger, {0: 5, 1: 4}, start)
    logger.on_train_begin()
    files.complete(2)
    logger.on_epoch_end(2, {"loss": 3, "time": 3})
    logger.on_train_end()
    expected = expected if append else "0,5,0 1,4,0"
    assert path.read_text().split() == [HEADER, *expected.split(), "2,3,3"]


def test_a_restored_call_is_completed_and_the_next_one_repeats_its_unsaved_first_row(tmp_path):
    write(path := tmp_path / "log.csv", "0,5,1 0,8,1")
    logger = keras.callbacks.CSVLogger(path, append=True)
    files_of(logger, {0: 5, 1: 4}, start=0).restore()
    assert path.read_text().split() == [HEADER, "0,5,1", "1,4,0", "0,8,1"]
    files = files_of(logger, {})
    logger.on_train_begin()
    files.complete(0)
    logger.on_train_end()
    assert path.read_text().split() == [HEADER, "0,5,1", "1,4,0"]


def test_a_new_training_changes_no_row(tmp_path):
    write(path := tmp_path / "log.csv", "0,5,1")
    logger = keras.callbacks.CSVLogger(path, append=True)
    files = files_of(logger, {})
    logger.on_train_begin()
    files.complete(0)
    files.complete(sys.maxsize)
    logger.on_train_end()
    assert path.read_text().split() == [HEADER, "0,5,1"]
