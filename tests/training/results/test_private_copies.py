"""A script that copies or renames the file of a restored `fit` gets that call's version."""

import os
import shutil
import subprocess
import sys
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


@pytest.mark.parametrize("renames", [False, True])
def test_the_next_fold_does_not_find_a_removed_file(renames, shared):
    os.rename(shared, shared.with_name("kept")) if renames else os.remove(shared)
    assert not (os.path.exists(shared) or os.path.isfile(shared) or shared.exists())
    with pytest.raises(FileNotFoundError, match="its own file name"):
        private_copies.path_to_read(shared)
    private_copies.drop(shared)
    assert shared.exists() and shared.read_text() == "later fold"


@pytest.mark.parametrize(("ending", "remains"), [("pass", False), ("1 / 0", True)])
def test_a_removed_file_is_deleted_once_the_script_has_finished(ending, remains, tmp_path):
    path = tmp_path / "best.keras"
    path.touch()
    script = (
        "import os, sys; from tf_syncdist.training.results import private_copies\n"
        f"private_copies.create(sys.argv[1]); os.remove(sys.argv[1])\n{ending}"
    )
    subprocess.run([sys.executable, "-c", script, path], timeout=100, check=not remains)
    assert path.exists() == remains
