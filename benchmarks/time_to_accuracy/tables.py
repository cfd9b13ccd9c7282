"""Summarizes the result rows as Markdown tables."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from benchmarks.time_to_accuracy import scores, systems
from benchmarks.time_to_accuracy.results import Row, select

TASKS = {"cnn": "CNN", "lm": "transformer"}
# The pace counts as held if at most this fraction of the gradients was computed too late.
_MAX_OVERRUN_FRACTION = 0.05


def tables(rows: Sequence[Row]) -> dict[str, str]:
    """Returns the tables by their names in `benchmarks.fill`; those without rows are empty."""
    rows = select(rows, benchmark="time_to_accuracy")
    return {
        "slow_links": _accuracy(rows, "slow_links"),
        "equal_compute": _equal_compute(rows),
        "straggler_accuracy": _accuracy(rows, "stragglers"),
    }


def _median(rows: Sequence[Row], field: str) -> float:
    return statistics.median(row[field] for row in rows)


def _milliseconds(rows: Sequence[Row], field: str = "step_seconds") -> str:
    return f"{1000 * _median(rows, field):.1f}"


def _markdown(head: list[str], body: list[list[str]], notes: list[str]) -> str:
    lines = ["| " + " | ".join(line) + " |" for line in (head, ["---"] * len(head), *body)]
    return "\n".join([*lines, "", *notes]) if body else ""


def _accuracy(rows: Sequence[Row], part: str) -> str:
    reference = systems.PARTS[part][0]
    head = ["model", "system", "s to target (range)", "seeds at target", "speed-up"]
    head += ["final accuracy or loss", "ms per step (mean)", "learning rate"]
    body = []
    notes = [
        f"Medians over the seeds. The target is the final result of *{reference.label}* with the "
        "same seed, within 0.5 points of accuracy or 2 % of the loss."
    ]
    for task, label in TASKS.items():
        measured = select(rows, part=part, task=task)
        if measured:
            notes.append(f"The {label} {_setup(measured[-1], rows)}.")
        for system in systems.PARTS[part]:
            if runs := select(measured, system=system.name):
                times = _time_cells(runs, select(measured, system=reference.name))
                body.append([label, system.label, *times, *_training_cells(runs)])
                overruns = max(run["overrun_fraction"] for run in runs)
                if overruns > _MAX_OVERRUN_FRACTION:
                    notes.append(
                        f"With {system.label}, up to {100 * overruns:.0f} % of its steps did not "
                        "hold the pace."
                    )
    if select(rows, part=part, rate_is_at_edge=True):
        notes.append("† The best learning rate was at the edge of the grid.")
    return _markdown(head, body, notes)


def _compute_rows(rows: Sequence[Row], run: Row, framework: str) -> list[Row]:
    """Returns the measurements of the forward and backward passes of a run's model."""
    return select(rows, part="compute", num_weights=run["num_weights"], framework=framework)


def _setup(run: Row, rows: Sequence[Row]) -> str:
    text = f"has {run['num_weights']:,} weights and trains for {run['steps']} steps"
    if run["pace"]:
        return (
            f"{text} on {run['workers']} workers, which compute true gradients and are paced by "
            f"sleeping to follow {run['pace']}"
        )
    times = [
        f"{_milliseconds(found)} ms in {system.label}"
        for system in systems.COMPUTE_ONLY
        if (found := _compute_rows(rows, run, system.framework))
    ]
    text += f" at {1000 * run['gbps']:.0f} Mb/s"
    if compressed := select(rows, part=run["part"], task=run["task"], system="low_rank"):
        text += f", with rank {compressed[-1]['rank']}"
    return f"{text}; its forward and backward passes take {' and '.join(times)}"


def _seconds_to_target(runs: Sequence[Row], references: Sequence[Row]) -> list[float]:
    """Returns the time of each run that has a reference run under the same conditions."""
    conditions = ("seed", "steps", "gbps", "pace", "workers")
    return [
        scores.seconds_to(run["task"], scores.target(run["task"], other["final"]), run["curve"])
        for run in runs
        for other in select(references, **{name: run[name] for name in conditions})
    ]


def _time_cells(runs: Sequence[Row], references: Sequence[Row]) -> list[str]:
    seconds = _seconds_to_target(runs, references)
    if not seconds:
        return ["no reference", "", ""]
    reached = [value for value in seconds if math.isfinite(value)]
    spread = f" ({min(reached):.1f}–{max(reached):.1f})" if reached else ""
    count, median = f"{len(reached)} of {len(seconds)}", statistics.median(seconds)
    if math.isinf(median):
        return [f"not reached{spread}", count, ""]
    speed_up = statistics.median(_seconds_to_target(references, references)) / median
    return [f"{median:.1f}{spread}", count, f"{speed_up:.2f}"]


def _training_cells(runs: Sequence[Row]) -> list[str]:
    last = runs[-1]
    final = abs(statistics.median(scores.cost(run["task"], run["final"]) for run in runs))
    return [
        f"{final:.1f} %" if last["task"] == "cnn" else f"{final:.3f}",
        f"{_milliseconds(runs)} ({_milliseconds(runs, 'mean_step_seconds')})",
        f"{last['rate']:g}" + (" †" if last.get("rate_is_at_edge") else ""),
    ]


def _equal_compute(rows: Sequence[Row]) -> str:
    body = []
    for task, label in TASKS.items():
        measured = select(rows, part="equal_compute", task=task)
        peer = select(measured, system="ddp_powersgd")
        for system in systems.PARTS["equal_compute"]:
            if runs := select(measured, system=system.name):
                compute = _compute_rows(rows, runs[-1], system.framework)
                cells = [label, system.label, str(runs[-1]["rank"]), _milliseconds(compute)]
                cells += [_milliseconds(runs, "padding_seconds"), _milliseconds(runs)]
                step = _median(runs, "step_seconds")
                body.append([*cells, f"{step / _median(peer, 'step_seconds'):.2f}" if peer else ""])
    head = ["model", "system", "rank", "forward and backward", "sleep", "step", "step / DDP's"]
    note = "Median milliseconds. The faster framework sleeps, so that the compute times are equal."
    return _markdown(head, body, [note])
