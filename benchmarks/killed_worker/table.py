"""Summarizes the rows of `benchmarks.killed_worker`, one per turn, as a Markdown table."""

import math
from collections.abc import Sequence

from benchmarks.common import summary
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "killed_worker"


def table(rows: Sequence[Row]) -> str:
    turns = select(rows, benchmark=BENCHMARK)
    if not turns:
        return ""
    undisturbed = [turn["undisturbed"]["seconds"] for turn in turns]
    killed = [turn["killed"]["seconds"] for turn in turns]
    lost = [after - before for before, after in zip(undisturbed, killed, strict=True)]
    longest = [turn["killed"]["longest_step_seconds"] for turn in turns]
    back = [turn["killed"].get("back_seconds", math.inf) for turn in turns]
    lines = [
        ("training without a kill, s", undisturbed, ".1f"),
        ("training with a kill, s", killed, ".1f"),
        ("time lost, s", lost, ".1f"),
        ("longest step with a kill, s", longest, ".2f"),
        ("from the kill until the worker contributes again, s", back, ".1f"),
        ("largest difference in a final weight", [t["weight_difference"] for t in turns], ".0e"),
    ]
    body = [
        [label, summary.median_and_range(values, spec).replace("inf", "not before the end")]
        for label, values, spec in lines
    ]
    return summary.markdown(["measurement", f"median of {len(turns)} turns (range)"], body)
