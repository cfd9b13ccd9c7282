"""A script's changes to files are visible only to that script."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import environment, fork_server

_PROGRAMS = Path(__file__).parent / "programs"
_FILES = (
    "model.txt model.keras model.weights.h5 array.npy log.csv kept data/a data/b data/sub/c "
    "checkpoints/1/weights checkpoints/2/weights"
).split()


def _project(folder: Path) -> Path:
    for name in _FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    (folder / "empty").mkdir()
    (folder / "link_to_data").symlink_to("data")
    (folder / "link_to_file").symlink_to(folder / "kept")
    return folder


def _contents(folder: Path) -> dict[Path, tuple]:
    return {
        path.relative_to(folder): (path.lstat().st_mode, path.is_file() and path.read_bytes())
        for path in folder.rglob("*")
    }


def _python(folder: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=120
    )


def test_python_sees_the_same_as_without_an_overlay(tmp_path: Path) -> None:
    project, program = _project(tmp_path / "protected"), _PROGRAMS / "python_files.py"
    before = _contents(project)
    expected = _python(_project(tmp_path / "direct"), program)
    actual = _python(project, program, tmp_path / "overlay")
    assert (expected.returncode, actual.returncode) == (0, 0), expected.stderr + actual.stderr
    assert actual.stdout.splitlines() == expected.stdout.splitlines()
    assert _contents(project) == before


def test_keras_and_tensorflow_read_back_what_they_have_written(tmp_path: Path) -> None:
    project, log = _project(tmp_path / "project"), tmp_path / "log"
    arguments = [str(_PROGRAMS / "native_files.py"), str(tmp_path / "overlay")]
    assert fork_server().start(arguments, {}, project, log).wait(240) == 0, log.read_text()
    assert _contents(project) == _contents(tmp_path / "overlay_before")


_CHILD_PROGRAM = """
import os, shutil, sys
from tf_syncdist.verification.files import landlock
if not landlock.confine_writes(sys.argv[1]):
    sys.exit(77)
os.system(f"echo new > model.txt; rm -r data; echo new > {sys.argv[1]}/own; echo > /dev/null")
assert os.listdir(sys.argv[1]) == ["own"]
shutil.rmtree(sys.argv[1])
"""


def test_a_child_program_cannot_write_outside_the_scratch_folder(tmp_path: Path) -> None:
    project, scratch = _project(tmp_path / "project"), tmp_path / "scratch"
    scratch.mkdir()
    before = _contents(project)
    done = _python(project, "-c", _CHILD_PROGRAM, scratch)
    if done.returncode == 77:
        pytest.skip("This kernel has no Landlock.")
    assert done.returncode == 0, done.stderr
    assert _contents(project) == before and not os.path.exists(scratch)
