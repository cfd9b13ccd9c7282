"""Draws the results of `benchmarks.peers`: one panel per trained model, one bar per system."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from benchmarks.peers import tables
from benchmarks.peers.systems import System
from benchmarks.peers.tables import Row

_COLORS = {"ours": "#1565c0", "baseline": "#cfd8dc", "plain": "#cfd8dc"}
_PEER_COLOR = "#78909c"


def plot(rows: Sequence[Row], path: str) -> None:
    """Saves the figure in the format that the suffix of `path` names."""
    from matplotlib.figure import Figure

    panels = tables.by_workload(rows)
    names = list(dict.fromkeys(row["system"] for row in rows))
    columns = min(2, len(panels))
    lines = math.ceil(len(panels) / columns)
    figure = Figure(figsize=(8.5, 0.4 + lines * (0.5 + 0.26 * len(names))), layout="constrained")
    figure.suptitle("Milliseconds per training step, one CPU core per worker (lower is better)")
    for index, (label, found) in enumerate(panels.items()):
        axes = figure.add_subplot(lines, columns, index + 1)
        axes.set_title(label, loc="left", fontweight="bold", fontsize=11)
        _draw_bars(axes, names, found)
        axes.tick_params(left=False, labelleft=index % columns == 0)
    figure.savefig(path, dpi=130)


def _draw_bars(axes: Any, names: Sequence[str], found: dict[str, Row]) -> None:
    for name, row in found.items():
        color = _COLORS.get(System(name).base, _PEER_COLOR)
        bar = axes.barh(names.index(name), row["step_seconds"] or 0, color=color)
        axes.bar_label(bar, [tables.milliseconds(row)], padding=3)
    axes.set_yticks(range(len(names)), [System(name).label for name in names])
    axes.set_ylim(len(names) - 0.4, -0.6)
    axes.set_xticks([])
    axes.margins(x=0.18)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
