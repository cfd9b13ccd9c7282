"""Summarizes the rows of the host scenarios as a Markdown table."""

import math
import statistics
from collections.abc import Sequence

from benchmarks.stragglers.hosts.trials import SCENARIOS, SYSTEMS
from benchmarks.stragglers.scenarios import LABELS
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "straggling_hosts"
_HEAD = ["scenario", "system", "ms per batch without pauses (range)", "with pauses (range)"]


def table(rows: Sequence[Row]) -> str:
    lines = [_HEAD, ["---"] * len(_HEAD)]
    for name, label in SCENARIOS.items():
        for system in SYSTEMS:
            if runs := select(rows, benchmark=BENCHMARK, scenario=name, system=system):
                lines.append([label, LABELS[system], _cell(runs, "healthy"), _cell(runs, "paused")])
                label = ""
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _cell(runs: Sequence[Row], phase: str) -> str:
    times = [1000 / run[phase] if run[phase] else math.inf for run in runs]
    return f"{statistics.median(times):.0f} ({min(times):.0f}–{max(times):.0f})"
