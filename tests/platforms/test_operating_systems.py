"""On imitated macOS a single process trains. All else there, and Windows, gets a clear error."""

import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import environment

PROGRAMS = Path(__file__).parent / "programs"
SCRIPT = str(PROGRAMS / "single_process.py")


def run_on(system: str, *arguments: str) -> subprocess.CompletedProcess:
    command = [sys.executable, str(PROGRAMS / "imitate.py"), system, *arguments]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=280)


@pytest.mark.slow
def test_macos_trains_in_one_process_and_rejects_jobs() -> None:
    done = run_on("Darwin", SCRIPT)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert "5 strategies have trained" in done.stdout


@pytest.mark.parametrize(
    "command, argument",
    [
        ("aggregator", "--port=0"),
        ("launch", SCRIPT),
        ("verify", SCRIPT),
    ],
)
def test_a_command_on_macos_names_linux(command: str, argument: str) -> None:
    done = run_on("Darwin", f"tf_syncdist.{command}", argument)
    assert done.returncode == 2
    assert done.stderr.startswith(f"`tf-syncdist {command}` requires Linux, but this machine runs")


def test_the_import_on_windows_names_wsl() -> None:
    error = run_on("Windows", "tf_syncdist.launch", SCRIPT).stderr.splitlines()[-1]
    assert "UnsupportedPlatformError: tf_syncdist requires Linux" in error and "WSL 2" in error
