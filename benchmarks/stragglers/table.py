"""Summarizes the times to the target accuracy as Markdown tables."""

import math
import statistics
from collections.abc import Callable, Sequence

import numpy as np

from benchmarks.common import summary
from benchmarks.stragglers.scenarios import LABELS, RANDOM_DELAYS, SCENARIOS
from benchmarks.time_to_accuracy import scores
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "stragglers"
_HEAD = ["scenario", "system", "s to target (range)", "speed-up (range)", "steps", "first step, s"]
_PREDICTION_HEAD = ["speed-up after the first step (range)", "simulated (range)"]


def tables(rows: Sequence[Row]) -> dict[str, str]:
    """Returns the tables that have rows, by their names in `benchmarks.fill`."""
    bodies: dict[str, list[list[str]]] = {}
    for name, scenario in SCENARIOS.items():
        measured, label = select(rows, benchmark=BENCHMARK, scenario=name), scenario.label
        for system in scenario.systems:
            if runs := select(measured, system=system):
                defaults = [] if system == "default" else select(measured, system="default")
                line = [label, LABELS[system], *_cells(runs, defaults)]
                if scenario.is_predicted:
                    line += [_speed_up(runs, defaults, t) for t in (_later_seconds, _predicted)]
                bodies.setdefault(scenario.table, []).append(line)
                label = ""
    heads = {RANDOM_DELAYS: _HEAD + _PREDICTION_HEAD}
    return {name: summary.markdown(heads.get(name, _HEAD), body) for name, body in bodies.items()}


def _cells(runs: Sequence[Row], defaults: Sequence[Row]) -> list[str]:
    first_step_seconds = statistics.median(run["curve"][0][1] for run in runs)
    cells = [
        summary.median_and_range(map(_seconds, runs), ".1f"),
        _speed_up(runs, defaults, _seconds),
        f"{statistics.median(map(_steps, runs)):.0f}",
        f"{first_step_seconds:.1f}",
    ]
    return [cell.replace("inf", "not reached") for cell in cells]


def _seconds(run: Row) -> float:
    return scores.seconds_to("cnn", SCENARIOS[run["scenario"]].target, run["curve"])


def _steps(run: Row) -> float:
    return _seconds({**run, "curve": [(step, step, score) for step, _, score in run["curve"]]})


def _later_seconds(run: Row) -> float:
    return _seconds(run) - run["curve"][0][1]


def _predicted(run: Row) -> float:
    """Returns the simulator's time for as many steps as the run needed, without the first."""
    ends = run["predicted"]
    return float(np.interp(_steps(run) - 1, range(len(ends)), ends, right=math.inf))


def _speed_up(runs: Sequence[Row], defaults: Sequence[Row], seconds: Callable[[Row], float]) -> str:
    """Compares runs of the same seed. A run that misses the target has a speed-up of 0."""
    ratios = [
        seconds(default) / seconds(run)
        for run in runs
        for default in select(defaults, seed=run["seed"])
    ]
    if not all(map(math.isfinite, ratios)):
        return "the default missed the target"
    return summary.median_and_range(ratios, ".2f")
