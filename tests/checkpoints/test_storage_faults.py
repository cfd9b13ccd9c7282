"""No error and no kill in any storage call loses progress, or deletes another job's checkpoint."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import environment

PROGRAM = Path(__file__).parent / "programs" / "storage_faults.py"
CALLS = {"stat", "listdir", "open", "write", "close", "remove"}


@pytest.mark.parametrize(
    ("mount", "beginning"),
    [("ordinary", "resumed"), ("sequential", "fresh"), ("objects", "resumed")],
)
def test_a_fault_in_each_call_in_turn(mount, beginning, tmp_path):
    if mount == "objects":
        pytest.importorskip("fsspec")
    command = [sys.executable, PROGRAM, mount, beginning, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=250)
    assert done.returncode == 0, done.stderr
    faultless, *runs = map(json.loads, done.stdout.splitlines())
    first = 30 if beginning == "resumed" else 0
    calls = faultless["call"]
    assert CALLS | (set() if mount == "objects" else {"fsync", "replace"}) <= set(calls)
    assert ("read" in calls) == (beginning == "resumed")
    assert faultless["saved"] == [first + 1, first + 2] and faultless["restarted"] == 0
    assert len(runs) == 5 * len(calls)
    for run in runs:
        check(run | {"call": calls[run["target"]]}, first)


def check(run, first):
    assert run["status"] == (-signal.SIGKILL if run["fault"] == "kill" else 0), run
    assert run.get("started", [first]) == [first], run
    assert run["has foreign"] == (first > 0 and "started" in run), run
    assert run["left"] == [], run
    progress = max(run.get("saved", [first]))
    if "cleaning up" in run:
        assert run["restarted"] == 0 or run["restarted"] >= progress, run
    else:
        assert run["restarted"] >= progress, run
    if run["fault"].startswith("transient"):
        assert run.get("saved") == [first + 1, first + 2] and run["restarted"] == 0, run
    if "finished" in run and run["restarted"]:
        assert any("the next run will" in text for text in run["warning"]), run
