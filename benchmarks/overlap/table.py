"""Summarizes the overlap benchmark's rows as Markdown tables."""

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
    "ours+buffers": "default, with 32 MiB TCP buffers",
    "ours+xla": "default, XLA",
    "ours+xla+devices": "default, XLA, two devices per worker",
    "ours+xla+devices+serial": "`FifoPropagation(overlap=False)`, XLA, two devices per worker",
    "ours+fifo": "`FifoPropagation()`",
    "ours+serial": "`FifoPropagation(overlap=False)`",
    "ours+priority": "`PriorityPropagation()`",
}
# The first of these that was measured is the denominator of the time ratios.
_DEFAULTS = ("ours", "ours+xla", "ours+xla+devices")
_HEAD = ["model", "link", "system", "ms per step (range)", "time / default's (range)"]


def link(mbps: int, rtt_ms: float, loss_percent: float, hosts: int) -> str:
    parts = [f"{mbps} Mb/s" if mbps else "unlimited"]
    if rtt_ms:
        parts.append(f"{rtt_ms:g} ms")
    if loss_percent:
        parts.append(f"{loss_percent:g} % loss")
    if hosts != 2:
        parts.append(f"{hosts} hosts")
    return ", ".join(parts)


def tables(rows: Sequence[Row]) -> dict[str, str]:
    """Returns a table for each kind of link, by its name in `benchmarks.fill`."""
    groups: dict[str, list[Row]] = {}
    for row in _own_rows(rows):
        groups.setdefault(_table_name(row), []).append(row)
    return {name: table(group) for name, group in groups.items()}


def _table_name(row: Row) -> str:
    if row["rtt_ms"]:
        return "regions"
    # The cost of XLA's segments on an unlimited link belongs beside their gain on a limited one.
    return "overlap" if row["mbps"] or "+xla" in row["system"] else "healthy_hosts"


def table(rows: Sequence[Row]) -> str:
    cases: dict[tuple[str, str], list[Row]] = {}
    for row in _own_rows(rows):
        key = row["model"], link(row["mbps"], row["rtt_ms"], row["loss_percent"], row["hosts"])
        cases.setdefault(key, []).append(row)
    body = []
    for (model, link_label), measured in cases.items():
        labels = [f"{MODELS[model]}, {measured[0]['megabytes']:.0f} MB", link_label]
        for system in dict.fromkeys(row["system"] for row in measured):
            body.append([*labels, *_cells(system, measured)])
            labels = ["", ""]
    if any(line[-1] for line in body):
        return summary.markdown([*_HEAD, "gain over one host (range)"], body)
    return summary.markdown(_HEAD, [line[:-1] for line in body])


def _own_rows(rows: Sequence[Row]) -> list[Row]:
    defaults = {"rtt_ms": 0, "loss_percent": 0, "hosts": 2}
    return [defaults | row for row in select(rows, benchmark=BENCHMARK)]


def _cells(system: str, measured: Sequence[Row]) -> list[str]:
    label, turns = _LABELS.get(system, system), select(measured, system=system)
    # A resumed measurement tunes again, and may choose another size.
    if sizes := sorted({turn["bucket_mb"] for turn in turns if turn.get("bucket_mb")}):
        label += f", {' or '.join(f'{size:g}' for size in sizes)} MB buckets"
    if (connections := max(turn.get("connections", 1) for turn in turns)) > 1:
        label += f", {connections} connections"
    default = next((name for name in _DEFAULTS if select(measured, system=name)), "ours")
    return [
        label,
        summary.median_and_range((1000 * turn["seconds"] for turn in turns), ".0f"),
        _time_ratio(measured, system, default),
        _time_ratio(measured, systems.on_one_host(system), system),
    ]


def _time_ratio(measured: Sequence[Row], numerator: str, denominator: str) -> str:
    """Compares two systems within each turn."""
    if numerator == denominator:
        return ""
    ratios = [
        first["seconds"] / second["seconds"]
        for first in select(measured, system=numerator)
        for second in select(measured, system=denominator, turn=first["turn"])
    ]
    return summary.median_and_range(ratios, ".2f")
