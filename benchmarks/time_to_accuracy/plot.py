"""Plots test accuracy and loss against training time on slow links."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.time_to_accuracy import scores, systems
from benchmarks.time_to_accuracy.results import Row, select
from tf_syncdist.simulation import comparison

_PANELS = {
    "cnn": ("CNN on Fashion-MNIST", "test accuracy (%)"),
    "lm": ("Transformer language model", "test loss (nats per byte)"),
}
# A PyTorch system has the color of its counterpart.
_COLORS = {
    "one_worker": "black",
    "dense": "#0072b2",
    "ddp": "#0072b2",
    "low_rank": "#d55e00",
    "ddp_powersgd": "#d55e00",
    "bfloat16": "#cc79a7",
    "priority": "#56b4e9",
    "local_sgd": "#009e73",
}


def plot(rows: Sequence[Row], path: str) -> None:
    """Draws one panel per task from the rows of the larger_models part, with medians over seeds."""
    pyplot = comparison.check()
    tasks = [task for task in _PANELS if select(rows, task=task)]
    figure, axes = pyplot.subplots(1, len(tasks), figsize=(5.5 * len(tasks), 4), squeeze=False)
    for task, panel in zip(tasks, axes[0], strict=True):
        _draw(panel, task, select(rows, task=task))
    axes[0, -1].legend(fontsize=8, frameon=False)
    figure.tight_layout()
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def _draw(panel: Any, task: str, rows: Sequence[Row]) -> None:
    for system in systems.PARTS["slow_links"]:
        if runs := select(rows, system=system.name):
            curves = [run["curve"] for run in select(runs, steps=runs[-1]["steps"])]
            _, seconds, values = np.median(curves, axis=0).T
            panel.plot(
                seconds,
                values,
                "--" if system.framework == "torch" else "-",
                color=_COLORS[system.name],
                linewidth=2.5 if system.name == "low_rank" else 1.2,
                label=system.label,
            )
    if finals := [run["final"] for run in select(rows, system="dense")]:
        target = scores.target(task, float(np.median(finals)))
        panel.axhline(target, color="gray", linestyle=":", linewidth=1, label="target")
        # The first snapshots would squeeze the range around the target.
        panel.set_ylim((target - 12, target + 3) if task == "cnn" else (None, 1.5 * target))
    title, metric = _PANELS[task]
    panel.set_title(f"{title}, two hosts at {1000 * rows[-1]['gbps']:.0f} Mb/s", fontsize=11)
    panel.set(xlabel="seconds of training", ylabel=metric, xlim=(0, None))
    panel.spines[["top", "right"]].set_visible(False)
