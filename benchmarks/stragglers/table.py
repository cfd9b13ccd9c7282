"""Summarizes the straggler benchmark's rows as a Markdown table."""

import math
import statistics
from collections.abc import Sequence

from benchmarks.stragglers.scenarios import LABELS, SCENARIOS
from benchmarks.time_to_accuracy import scores
from benchmarks.time_to_accuracy.results import Row, select


def table(rows: Sequence[Row]) -> str:
    head = ["scenario", "system", "s to target", "speed-up (range)", "ms per step"]
    lines = [head, ["---"] * len(head)]
    for name, scenario in SCENARIOS.items():
        measured, label = select(rows, benchmark="stragglers", scenario=name), scenario.label
        for system in scenario.systems:
            if runs := select(measured, system=system):
                seconds = statistics.median(map(_seconds, runs))
                step = statistics.median(t / (n - 1) for n, t, _ in (r["curve"][-1] for r in runs))
                shown = f"{seconds:.1f}" if math.isfinite(seconds) else "not reached"
                gain = "" if system == "default" else _speed_up(runs, measured)
                lines.append([label, LABELS[system], shown, gain, f"{1000 * step:.0f}"])
                label = ""
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _seconds(run: Row) -> float:
    return scores.seconds_to("cnn", SCENARIOS[run["scenario"]].target, run["curve"])


def _speed_up(runs: Sequence[Row], measured: Sequence[Row]) -> str:
    ratios = [
        _seconds(default) / _seconds(run)
        for run in runs
        for default in select(measured, system="default", seed=run["seed"])
    ]
    if not ratios:
        return ""
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"
