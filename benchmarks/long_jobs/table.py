"""Summarizes the long jobs as a Markdown table."""

import statistics
from collections.abc import Sequence

from benchmarks.common import summary
from benchmarks.long_jobs import scenarios
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "long_jobs"
_HEAD = [
    "scenario",
    "system",
    "s to saved model (range)",
    "speed-up",
    "s to first step",
    "accuracy, % (range)",
    "utilization (after the first step)",
]


def table(rows: Sequence[Row]) -> str:
    body = []
    for name, scenario in scenarios.SCENARIOS.items():
        measured, label = select(rows, benchmark=BENCHMARK, scenario=name), scenario.label
        baseline = select(measured, system=scenario.systems[0])
        for system in scenario.systems:
            if runs := select(measured, system=system):
                body.append([label, scenarios.LABELS[system], *_cells(runs, baseline)])
                label = ""
    return summary.markdown(_HEAD, body)


def _cells(runs: Sequence[Row], baseline: Sequence[Row]) -> list[str]:
    has_speed_up = baseline and baseline != runs
    return [
        summary.median_and_range((run["seconds"] for run in runs), ".0f"),
        f"{_median_seconds(baseline) / _median_seconds(runs):.2f}" if has_speed_up else "",
        f"{statistics.median(run['step_ends'][0] for run in runs):.0f}",
        summary.median_and_range((100 * run["accuracy"] for run in runs), ".1f"),
        _utilization(runs),
    ]


def _median_seconds(runs: Sequence[Row]) -> float:
    return statistics.median(run["seconds"] for run in runs)


def _utilization(runs: Sequence[Row]) -> str:
    """Returns the job's work as a fraction of what the present accelerators could have done."""
    scenario = scenarios.get(runs[0]["scenario"], runs[0]["is_quick"])
    if not scenario.is_emulated:
        return ""
    whole = statistics.median(scenario.possible_steps(0, run["seconds"]) for run in runs)
    later = statistics.median(
        scenario.possible_steps(run["step_ends"][0], run["seconds"]) for run in runs
    )
    used = statistics.median(run.get("used", 1.0) for run in runs)
    text = f"{used * scenario.steps / whole:.2f} ({(used * scenario.steps - 1) / later:.2f})"
    return f"{text}; {100 * (1 - used):.0f} % left out" if "used" in runs[0] else text
