"""Skipped systems, the table and the plot of `benchmarks.peers`; no test imports TensorFlow."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def _run(*arguments: str, **variables: str) -> None:
    command = [sys.executable, "-m", *arguments]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, timeout=200, check=True)


@pytest.mark.parametrize(
    ("peer_code", "timeout_seconds", "reason"),
    [("raise ImportError", 90, "failed"), ("import time; time.sleep(200)", 1, "timed out")],
)
def test_a_broken_peer_is_skipped(
    peer_code: str, timeout_seconds: int, reason: str, tmp_path: Path
) -> None:
    (tmp_path / "jax.py").write_text(peer_code)
    results = tmp_path / "peers.json"
    flags = ["--systems=jax", "--models=mlp,cnn", f"--timeout_seconds={timeout_seconds}"]
    _run("benchmarks.peers", *flags, f"--json_out={results}", PYTHONPATH=str(tmp_path))
    assert [row["skipped"] for row in json.loads(results.read_text())] == [reason, reason]


def test_fill_writes_the_table_and_the_plot(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    common = {"benchmark": "peers", "label": "MLP", "predicts": False}
    rows = [
        {**common, "system": "ours", "step_seconds": 0.0125, "skipped": None},
        {**common, "system": "jax", "step_seconds": None, "skipped": "not installed"},
    ]
    results, page, plot = (tmp_path / name for name in ("peers.json", "page.md", "peers.png"))
    results.write_text(json.dumps(rows))
    page.write_text("<!-- table: peers -->\n<!-- end of table -->\n")
    _run("benchmarks.fill", f"--rows={results}", f"--peers_plot={plot}", str(page))
    assert "| MLP | 12.5 | not installed |" in page.read_text()
    assert plot.read_bytes().startswith(b"\x89PNG")
