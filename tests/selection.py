"""Selects the test files for a change: `pytest --changed_since=REVISION`.

tests/ mirrors the package, so a changed module selects the tests in the folder of the same name.
"""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

# Every test depends on these.
_GLOBAL_FILES = (
    "setup.cfg",
    "pyproject.toml",
    "tests/conftest.py",
    "tests/core_only/sitecustomize.py",
)


def changed_paths(root: Path, revision: str) -> list[str]:
    """Returns the paths that differ from the merge base with `revision`, also untracked ones."""
    commands = (
        ["diff", "-z", "--name-only", "--no-renames", "--merge-base", revision, "--"],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    )
    output = "".join(subprocess.check_output(["git", *c], cwd=root, text=True) for c in commands)
    return [path for path in output.split("\0") if path]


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
    if path.suffix == ".md":
        return set((tests / "commands").glob("test_*.py"))
    if top == "tf_syncdist":
        if len(path.parts) == 2:
            return _naming(tests, rf"tf_syncdist(\.| import ){path.stem}\b", "test_*.py")
        # A subpackage without a folder of its own is tested with its parent.
        folder = tests.joinpath(*path.parts[1:-1])
        while not folder.is_dir():
            folder = folder.parent
        return set(folder.glob("test_*.py"))
    return set((tests / top).glob("test_*.py"))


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
