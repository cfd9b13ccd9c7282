"""What a user gets from `pip install`."""

import os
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


@pytest.mark.timeout(400)
def test_sdist_and_wheel_hold_the_package_and_its_manual(tmp_path: Path) -> None:
    shutil.copytree(ROOT, tmp_path / "checkout", ignore=NOT_IN_GIT)
    with tarfile.open(build(tmp_path / "checkout", "sdist", tmp_path)) as sdist:
        sdist.extractall(tmp_path / "sdist")
    (source,) = (tmp_path / "sdist").iterdir()
    assert {path.name for path in source.iterdir()} == {
        *("MANIFEST.in", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg"),
        *("docs", "tf_syncdist", "tf_syncdist.egg-info"),
    }

    package = tmp_path / "checkout" / "tf_syncdist"
    files = {p.relative_to(package.parent).as_posix() for p in package.rglob("*") if p.is_file()}
    assert {"tf_syncdist/py.typed", "tf_syncdist/proto/tf_syncdist_pb2.pyi"} <= files
    wheel = build(source, "wheel", tmp_path)
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
    manual = {name for name in names if ".data/data/share/doc/tf-syncdist/" in name}
    assert names - manual == files
    assert {Path(name).name for name in manual} == set(os.listdir(source / "docs"))
    assert {page.name for page in ROOT.glob("docs/*.md")} <= set(os.listdir(source / "docs"))
    check_installed_manual(wheel, tmp_path / "prefix")


def check_installed_manual(wheel: Path, prefix: Path) -> None:
    """Installs the wheel, and reads a page with its console script."""
    # Without --ignore-installed, pip would uninstall the package under test.
    options = ["--no-index", "--no-deps", "--no-compile", "--ignore-installed"]
    install = [sys.executable, "-m", "pip", "install", *options, f"--prefix={prefix}", wheel]
    subprocess.run(install, check=True, timeout=100)
    (script,) = prefix.rglob("bin/tf-syncdist")
    (folder,) = prefix.rglob("share/doc/tf-syncdist")
    environment = {**os.environ, "PYTHONPATH": str(next(prefix.rglob("tf_syncdist")).parent)}

    def docs(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, script, "docs", *arguments]
        return subprocess.run(command, env=environment, capture_output=True, timeout=30)

    assert os.fsencode(folder) in docs().stdout
    assert docs("docs/papers.md").stdout == (ROOT / "docs" / "papers.md").read_bytes()
    shutil.rmtree(folder)
    without_manual = docs()
    assert without_manual.returncode == 1 and b"has no manual" in without_manual.stderr
