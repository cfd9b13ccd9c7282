"""Tests the claims of the papers, and checks this package's implementation of their methods.

    python -m benchmarks.papers
    python -m benchmarks.papers --only=p3 --json_out=papers.json
    python -m benchmarks.papers --quick

--quick skips the six slowest; the rest takes a minute or two. `python -m benchmarks.fill
--rows=papers.json benchmarks/papers/README.md` writes the tables of that page.
"""

from __future__ import annotations

import collections
import json
import pathlib
import sys
from collections.abc import Sequence
from typing import Any

from absl import app, flags

from benchmarks.common import quick
from benchmarks.papers import chen, crossbow, jin, p3, teng
from benchmarks.papers.claims import Experiment, Verdict
from tf_syncdist.simulation import comparison

PAPERS = [chen.PAPER, teng.PAPER, jin.PAPER, p3.PAPER, crossbow.PAPER]
EXPERIMENTS = [experiment for paper in PAPERS for experiment in paper.experiments]

_ONLY = flags.DEFINE_list(
    "only", None, "Prefixes of experiment names, such as p3 or 'chen f4'. Default: all."
)
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows.")


def as_row(experiment: Experiment, figure: str, verdict: Verdict) -> dict[str, Any]:
    """Returns a result in the format of `--json_out`, which `benchmarks.fill` reads."""
    return {
        "claim": experiment.name,
        "is_check": experiment.is_check,
        "text": experiment.text,
        "figure": figure,
        "verdict": verdict.value,
        "note": experiment.note,
    }


def _print_table(kind: str, rows: Sequence[dict[str, Any]]) -> None:
    if not rows:
        return
    lines = [[row[key] for key in ("claim", "text", "figure", "verdict")] for row in rows]
    print(comparison.aligned([["ID", kind, "result", "verdict"], *lines]))
    counts = collections.Counter(row["verdict"] for row in rows)
    summary = ", ".join(f"{counts[v.value]} {v.value}" for v in Verdict if counts[v.value])
    print(f"\n{kind}s: {summary}\n")


def main(argv: Sequence[str]) -> None:
    """Measures, prints the tables and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    wanted = [
        experiment
        for experiment in EXPERIMENTS
        if (_ONLY.value is None or experiment.name.startswith(tuple(_ONLY.value)))
        and (experiment.is_quick or not quick.QUICK.value)
    ]
    if not wanted:
        raise app.UsageError(
            f"Expected --only to name some of {', '.join(paper.name for paper in PAPERS)}. "
            f"Received: {_ONLY.value}."
        )
    rows = []
    for experiment in wanted:
        print(f"measuring {experiment.name} ...", file=sys.stderr, flush=True)
        rows.append(as_row(experiment, *experiment.run()))
    _print_table("claim", [row for row in rows if not row["is_check"]])
    _print_table("implementation check", [row for row in rows if row["is_check"]])
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    app.run(main)
