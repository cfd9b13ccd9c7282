"""Summarizes the overlap benchmark's rows as a Markdown table."""

from collections.abc import Sequence

from benchmarks.common import summary
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "overlap"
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
_HEAD = ["model", "link", "system", "ms per step (range)", "time / default's (range)"]


def link(mbps: int) -> str:
    return f"{mbps} Mb/s" if mbps else "unlimited"


def table(rows: Sequence[Row]) -> str:
    rows, body = select(rows, benchmark=BENCHMARK), []
    for model, mbps in dict.fromkeys((row["model"], row["mbps"]) for row in rows):
        measured = select(rows, model=model, mbps=mbps)
        labels = [f"{MODELS[model]}, {measured[0]['megabytes']:.0f} MB", link(mbps)]
        for system in dict.fromkeys(row["system"] for row in measured):
            defaults = [] if system == "ours" else select(measured, system="ours")
            body.append([*labels, *_cells(system, select(measured, system=system), defaults)])
            labels = ["", ""]
    return summary.markdown(_HEAD, body)


def _cells(system: str, turns: Sequence[Row], defaults: Sequence[Row]) -> list[str]:
    label = _LABELS.get(system, system)
    # A resumed measurement tunes again, and may choose another size.
    if sizes := sorted({turn["bucket_mb"] for turn in turns if "bucket_mb" in turn}):
        label += f", {' or '.join(f'{size:g}' for size in sizes)} MB buckets"
    ratios = [
        turn["seconds"] / default["seconds"]
        for turn in turns
        for default in select(defaults, turn=turn["turn"])
    ]
    milliseconds = summary.median_and_range((1000 * turn["seconds"] for turn in turns), ".0f")
    return [label, milliseconds, summary.median_and_range(ratios, ".2f")]
