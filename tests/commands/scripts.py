"""Runs the text of a script as a user would."""

import subprocess
import sys
from pathlib import Path

from ..multi_worker.harness import environment, forking_variables


def run(
    directory: Path, script: str, command: str | None = "launch", forks: bool = True
) -> tuple[int, str]:
    """Returns the status and output of `launch` or `verify` with two workers, or of `python`."""
    (directory / "train.py").write_text(script)
    variables = environment()
    variables["PYTHONPATH"] += f":{Path(__file__).parents[1] / 'core_only'}"
    if forks:
        variables |= forking_variables()
    tool = ["-m", f"tf_syncdist.{command}", "--num_workers=2"] if command else []
    done = subprocess.run(
        [sys.executable, *tool, "train.py"],
        cwd=directory,
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=560,
    )
    print(done.stdout)  # Shown if the test fails.
    return done.returncode, done.stdout
