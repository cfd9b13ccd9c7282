"""Summarizes the overlap benchmark's rows as a Markdown table."""

from collections.abc import Sequence
from typing import Any

MODELS = {
    "vgg": "VGG",
    "transformer": "transformer",
    "mobilenet": "MobileNet",
    "resnet50": "ResNet-50",
    "mlp": "MLP",
}
_LABELS = {
    "ours": "default",
    "ours+xla": "default, XLA",
    "ours+fifo": "`FifoPropagation()`",
    "ours+priority": "`PriorityPropagation()`",
    "ddp": "PyTorch DDP",
}


def table(rows: Sequence[dict[str, Any]]) -> str:
    rows = [row for row in rows if row.get("benchmark") == "overlap"]
    ratios = list(dict.fromkeys(ratio for row in rows for ratio in row["slowdowns"]))
    head = ["model", "system", "ms per step, unlimited", *(f"transfer = {r}" for r in ratios)]
    lines, previous = [head, ["---"] * len(head)], None
    for row in rows:
        model = f"{MODELS[row['model']]}, {row['megabytes']:.0f} MB"
        slowdowns = (row["slowdowns"].get(ratio) for ratio in ratios)
        lines.append(
            [
                "" if row["model"] == previous else model,
                _LABELS.get(row["system"], row["system"]),
                f"{1000 * row['seconds']:.0f}",
                *("" if slowdown is None else f"{slowdown:.2f}" for slowdown in slowdowns),
            ]
        )
        previous = row["model"]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)
