"""Backups on a real S3 server (moto), in a network namespace without a route out."""

import importlib.util
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ..multi_worker.harness import environment
from ..no_network import isolated

PROGRAM = Path(__file__).parent / "programs" / "s3_backups.py"


def test_a_job_resumes_from_s3_and_reports_errors_before_it_trains(tmp_path):
    if not all(map(importlib.util.find_spec, ("s3fs", "moto", "flask_cors"))):
        pytest.skip("needs s3fs and moto; see tests/README.md")
    command = isolated(sys.executable, PROGRAM, tmp_path / "results.json")
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=250)
    assert done.returncode == 0, done.stderr
    results = json.loads((tmp_path / "results.json").read_text())
    assert results["interrupted"] == [[0, 1], "interrupted"]
    key, of_completed_call = results["objects"]
    assert of_completed_call.startswith("whole/")
    assert re.fullmatch(r"digits/backup-\S+\.npz", key)
    assert results["resumed"] == [[2, 3], results["whole"][1]]
    assert results["objects at the end"] == []
    for name in ("denied", "misspelled"):
        epochs, error = results[name]
        assert epochs == [] and error.startswith("Cannot write backups to s3://")
    assert results["buckets"] == ["bucket"]
