"""The commands of tests/README.md work, with tiny counts.

They run programs outside the package, so all but one are release tests.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from . import pages

pytestmark = pytest.mark.timeout(620)

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "tests" / "README.md").read_text()
PYTHON_COMMANDS = [
    line.partition("#")[0].strip()
    for command in pages.commands("tests/README.md", TEXT)
    for line in command.text.splitlines()
]
PYTEST_COMMANDS = re.findall(r"`(pytest [^`]+)`", TEXT)

# Its process pool is that of all `python -m tests.simulated` commands, and of `planted`.
IN_EVERY_RUN = "python -m tests.simulated --drawn "
SMALL_SETTINGS = {
    r"--count=\d+": "--count=1",
    r" 0 \d+$": " 0 1",
    r"large --machines=\d+": "large --machines=3",
    r"\.spot\b": ".spot --hours=1",
    r"\.digest$": ".digest --count=1",
    r"\.planted$": ".planted --count=1 --only=twice",
}


def run(command: str) -> subprocess.CompletedProcess[str]:
    """Runs a command that starts with `python`."""
    environment = {name: value for name, value in os.environ.items() if name != "TF_CONFIG"}
    words = [sys.executable, *shlex.split(command)[1:]]
    return subprocess.run(
        words, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=600
    )


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(command, marks=[] if command.startswith(IN_EVERY_RUN) else pytest.mark.release)
        for command in PYTHON_COMMANDS
    ],
)
def test_a_python_command_works(command: str) -> None:
    for pattern, small in SMALL_SETTINGS.items():
        command = re.sub(pattern, small, command)
    done = run(command)
    # One job need not notice a planted bug, in which case that command exits with 1.
    assert done.returncode == 0 or "0 of 1 noticed" in done.stdout, done.stdout + done.stderr


@pytest.mark.release
@pytest.mark.parametrize("command", PYTEST_COMMANDS)
def test_a_pytest_command_accepts_its_flags(command: str) -> None:
    # A clone need not have the branch `main`.
    command = command.replace("=main", "=HEAD")
    done = run(f"python -m {command} --collect-only {shlex.quote(__file__)}")
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.stderr


def test_no_command_is_overlooked() -> None:
    assert not pages.overlooked(TEXT), "Put it into a shell block or a code span."
    assert PYTEST_COMMANDS and any(line.startswith(IN_EVERY_RUN) for line in PYTHON_COMMANDS)
