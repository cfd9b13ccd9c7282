"""A script that copies or renames the file of a restored `fit` gets that call's version."""

import os
import shutil
from pathlib import Path

import pytest

from tf_syncdist.training.results import private_copies

# `copyfile` is bound before any patch, as after `from shutil import copyfile`.
WAYS = [shutil.copyfile, shutil.copy2, shutil.move, lambda old, new: os.replace(old, new)]


@pytest.fixture
def shared(tmp_path):
    path = tmp_path / "best.keras"
    path.write_text("later fold")
    Path(private_copies.create(str(path))).write_text("restored fold")
    yield path
    private_copies.drop(path)


@pytest.mark.parametrize("keep", WAYS)
def test_the_later_file_is_neither_read_nor_changed(keep, shared):
    keep(shared, shared.with_name("kept"))
    files = {path.name: path.read_text() for path in shared.parent.iterdir()}
    assert files == {"kept": "restored fold", "best.keras": "later fold"}


@pytest.mark.parametrize("overwrite", WAYS)
def test_a_file_that_the_script_puts_there_is_read(overwrite, shared):
    shared.with_name("new").write_text("new")
    overwrite(shared.with_name("new"), shared)
    assert Path(private_copies.path_to_read(shared)).read_text() == "new"


def test_removing_the_file_spares_the_later_one(shared):
    os.remove(shared)
    assert shared.read_text() == "later fold"
