"""Selects the test files for a change: `pytest --changed_since=REVISION`.

tests/ mirrors the package, so a changed module selects the tests in the folder of the same name.
"""

import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

# Every test depends on these.
_GLOBAL_FILES = (
    "setup.cfg",
    "pyproject.toml",
    "tests/conftest.py",
    "tests/core_only/fork_on_import.py",
    "tests/core_only/sitecustomize.py",
)


def changed_paths(root: Path, revision: str) -> list[str]:
    """Returns the paths that differ from the merge base with `revision`, also untracked ones."""
    commands = (
        ["diff", "-z", "--name-only", "--no-renames", "--merge-base", revision, "--"],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    )
    output = b"".join(subprocess.check_output(["git", *c], cwd=root) for c in commands)
    return [os.fsdecode(path) for path in output.split(b"\0") if path]


def tests_for(root: Path, paths: Iterable[str]) -> set[Path]:
    """Returns the test files that cover the changed `paths`, which are relative to `root`."""
    return {test for path in paths for test in _tests_for_one(root, Path(path))}


def _tests_for_one(root: Path, path: Path) -> set[Path]:
    tests = root / "tests"
    top = path.parts[0]
    if path.as_posix() in _GLOBAL_FILES:
        return set(tests.rglob("test_*.py"))
    if top == "tests" and path.suffix == ".py":
        return _users_of(tests, root / path)
    if top == "protos" or path.is_relative_to("tf_syncdist/proto"):
        return _tests_of_module(tests, "proto")
    if top == "tf_syncdist":
        if len(path.parts) == 2:
            return _tests_of_module(tests, path.stem)
        # A subpackage without a folder of its own is tested with its parent.
        folder = tests.joinpath(*path.parts[1:-1])
        while not folder.is_dir():
            folder = folder.parent
        if folder == tests:
            return _tests_of_module(tests, path.parts[1])
        return set(folder.glob("test_*.py"))
    selected = set((tests / top).glob("test_*.py")) | _readers_of(tests, path)
    # The documented commands also run the benchmarks and examples.
    if path.suffix == ".md" or top in ("benchmarks", "examples"):
        selected.update((tests / "commands").glob("test_*.py"))
    return selected


def _tests_of_module(tests: Path, name: str) -> set[Path]:
    """Returns the test files that name `tf_syncdist.NAME`, or whose conftest.py does."""
    pattern = rf"tf_syncdist(\.| import ){name}\b"
    selected = _naming(tests, pattern, "test_*.py")
    for conftest in _naming(tests, pattern, "conftest.py"):
        selected |= _users_of(tests, conftest)
    return selected


def _readers_of(tests: Path, path: Path) -> set[Path]:
    """Returns the test files that name a page, an example or a data file, or its subfolder."""
    patterns = [rf"\b{re.escape(path.name)}"]
    if len(path.parts) > 2:
        patterns.append(rf'/( ")?{re.escape(path.parent.name)}\b')
    return _naming(tests, "|".join(patterns), "test_*.py")


def _users_of(tests: Path, changed: Path) -> set[Path]:
    """Returns the test files that import or run a file of tests/, directly or through others."""
    if changed.name == "conftest.py":
        return set(changed.parent.rglob("test_*.py"))
    reached, pending = set(), {changed}
    while pending:
        file = pending.pop()
        reached.add(file)
        name = re.escape(file.stem)
        pending |= _naming(tests, rf'^(from|import) .*\b{name}\b|\b{name}\.py"', "*.py")
        # The `jobs` fixture runs programs/NAME.py for test_NAME.py.
        pending |= set(tests.rglob(f"test_{file.name}"))
        pending -= reached
    return {file for file in reached if file.name.startswith("test_")}


def _naming(tests: Path, pattern: str, files: str) -> set[Path]:
    return {path for path in tests.rglob(files) if re.search(pattern, path.read_text(), re.M)}
