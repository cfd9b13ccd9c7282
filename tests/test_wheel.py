"""What a user gets from `pip install`."""

import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
NOT_IN_GIT = shutil.ignore_patterns(".*", "__pycache__", "build", "dist", "*.egg-info", "venv")


def build(source: Path, kind: str, directory: Path) -> Path:
    """Builds a distribution as pip does, but with the installed setuptools."""
    code = f"from setuptools import build_meta; print(build_meta.build_{kind}({str(directory)!r}))"
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    return directory / done.stdout.splitlines()[-1]


@pytest.mark.timeout(260)
def test_sdist_and_wheel_hold_the_package_and_nothing_else(tmp_path: Path) -> None:
    shutil.copytree(ROOT, tmp_path / "checkout", ignore=NOT_IN_GIT)
    with tarfile.open(build(tmp_path / "checkout", "sdist", tmp_path)) as sdist:
        # Python has `filter=` only from 3.10.12 and 3.11.4 on.
        sdist.extraction_filter = getattr(tarfile, "data_filter", None)
        sdist.extractall(tmp_path / "sdist")
    (source,) = (tmp_path / "sdist").iterdir()
    assert {path.name for path in source.iterdir()} == {
        *("MANIFEST.in", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg"),
        *("tf_syncdist", "tf_syncdist.egg-info"),
    }

    package = tmp_path / "checkout" / "tf_syncdist"
    files = {p.relative_to(package.parent).as_posix() for p in package.rglob("*") if p.is_file()}
    assert {"tf_syncdist/py.typed", "tf_syncdist/proto/tf_syncdist_pb2.pyi"} <= files
    with zipfile.ZipFile(build(source, "wheel", tmp_path)) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == files
