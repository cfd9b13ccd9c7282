"""Summarizes the overlap benchmark's rows as a Markdown table."""

from collections.abc import Sequence

from benchmarks.common import summary
from benchmarks.overlap import systems
from benchmarks.time_to_accuracy.results import Row, select

BENCHMARK = "overlap"
MODELS = {
    "vgg": "VGG",
    "transformer": "transformer",
    "mobilenet": "MobileNet",
    "resnet50": "ResNet-50",
    "mlp": "MLP",
    "dense25": "dense layers",
    "dense100": "dense layers",
}
_LABELS = {
    **{name: base.label for name, base in systems.BASES.items()},
    "ours+insecure": "`insecure=True`",
    "ours+xla": "default, XLA",
    "ours+fifo": "`FifoPropagation()`",
    "ours+priority": "`PriorityPropagation()`",
}
_HEAD = ["model", "link", "system", "ms per step (range)", "time / default's (range)"]


def link(mbps: int, rtt_ms: float) -> str:
    rate = f"{mbps} Mb/s" if mbps else "unlimited"
    return f"{rate}, {rtt_ms:g} ms" if rtt_ms else rate


def table(rows: Sequence[Row]) -> str:
    rows, body = [{"rtt_ms": 0} | row for row in select(rows, benchmark=BENCHMARK)], []
    cases = dict.fromkeys((row["model"], row["mbps"], row["rtt_ms"]) for row in rows)
    for model, mbps, rtt_ms in cases:
        measured = select(rows, model=model, mbps=mbps, rtt_ms=rtt_ms)
        labels = [f"{MODELS[model]}, {measured[0]['megabytes']:.0f} MB", link(mbps, rtt_ms)]
        for system in dict.fromkeys(row["system"] for row in measured):
            defaults = [] if system == "ours" else select(measured, system="ours")
            body.append([*labels, *_cells(system, select(measured, system=system), defaults)])
            labels = ["", ""]
    return summary.markdown(_HEAD, body)


def _cells(system: str, turns: Sequence[Row], defaults: Sequence[Row]) -> list[str]:
    label = _LABELS.get(system, system)
    # A resumed measurement tunes again, and may choose another size.
    if sizes := sorted({turn["bucket_mb"] for turn in turns if turn.get("bucket_mb")}):
        label += f", {' or '.join(f'{size:g}' for size in sizes)} MB buckets"
    if (connections := max(turn.get("connections", 1) for turn in turns)) > 1:
        label += f", {connections} connections"
    ratios = [
        turn["seconds"] / default["seconds"]
        for turn in turns
        for default in select(defaults, turn=turn["turn"])
    ]
    milliseconds = summary.median_and_range((1000 * turn["seconds"] for turn in turns), ".0f")
    return [label, milliseconds, summary.median_and_range(ratios, ".2f")]
