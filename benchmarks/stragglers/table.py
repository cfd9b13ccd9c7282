"""Summarizes the straggler benchmark's rows as a Markdown table."""

import math
import statistics
from collections.abc import Callable, Sequence

from benchmarks.stragglers.scenarios import LABELS, SCENARIOS
from benchmarks.time_to_accuracy import scores
from benchmarks.time_to_accuracy.results import Row, select

_HEAD = ["scenario", "system", "s to target", "speed-up (range)", "ms per step", "steady speed-up"]


def table(rows: Sequence[Row]) -> str:
    lines = [_HEAD, ["---"] * len(_HEAD)]
    for name, scenario in SCENARIOS.items():
        measured, label = select(rows, benchmark="stragglers", scenario=name), scenario.label
        for system in scenario.systems:
            if runs := select(measured, system=system):
                seconds = statistics.median(map(_seconds, runs))
                shown = f"{seconds:.1f}" if math.isfinite(seconds) else "not reached"
                step = f"{1000 * statistics.median(map(_step_seconds, runs)):.0f}"
                defaults = [] if system == "default" else select(measured, system="default")
                gain = _speed_up(runs, defaults, _seconds)
                steady_gain = _speed_up(runs, defaults, _steady_seconds)
                lines.append([label, LABELS[system], shown, gain, step, steady_gain])
                label = ""
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _seconds(run: Row) -> float:
    return scores.seconds_to("cnn", SCENARIOS[run["scenario"]].target, run["curve"])


def _step_seconds(run: Row) -> float:
    """Returns the time per step, with validation, after the first epoch if there are several."""
    curve = run["curve"]
    (first, began, _), (last, ended, _) = curve[1 if len(curve) > 2 else 0], curve[-1]
    return (ended - began) / (last - first)


def _steady_seconds(run: Row) -> float:
    """Returns the time to the target at the pace of the later epochs, which rarely retrace."""
    step_seconds = _step_seconds(run)
    curve = [(step, step * step_seconds, accuracy) for step, _, accuracy in run["curve"]]
    return _seconds({**run, "curve": curve})


def _speed_up(runs: Sequence[Row], defaults: Sequence[Row], seconds: Callable[[Row], float]) -> str:
    ratios = [
        seconds(default) / seconds(run)
        for run in runs
        for default in select(defaults, seed=run["seed"])
    ]
    if not ratios:
        return ""
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"
