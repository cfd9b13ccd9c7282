"""Measures how the step time of a recommender depends on the size of its embedding table.

    python -m benchmarks.embeddings --json_out=embeddings.json

A batch has 1,024 examples with 8 random IDs each, and a row has 32 values. The systems and the
method are those of `benchmarks.peers`. The systems alternate; the table sizes run in sequence.
"""

from __future__ import annotations

from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import quick
from benchmarks.peers import comparison
from benchmarks.peers.workloads import Workload

_LABELS = {"sgd": "SGD", "adagrad": "Adagrad", "adam": "Adam"}

_SYSTEMS = flags.DEFINE_list("systems", ["ours", "ours+backup", "plain"], "See benchmarks.peers.")
_OPTIMIZERS = flags.DEFINE_list("optimizers", ["sgd", "adagrad"], "Optimizers.")
_TABLE_ROWS = flags.DEFINE_list("table_rows", ["10000", "2000000"], "Sizes of the table.")
flags.register_validator(
    _OPTIMIZERS, lambda names: set(names) <= set(_LABELS), f"It must list some of {list(_LABELS)}."
)
flags.register_validator(
    _TABLE_ROWS,
    lambda sizes: all(size.isdecimal() and int(size) > 0 for size in sizes),
    "It must list positive integers.",
)
flags.adopt_module_key_flags(comparison)


def main(argv: Sequence[str]) -> None:
    """Runs the benchmark."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(systems=["ours"], optimizers=["sgd"], table_rows=["10000"], turns=1, steps=2)
    workloads = [
        Workload(
            label=f"{_LABELS[optimizer]}, {rows:,} rows",
            architecture="recommender",
            batch_size=1024,
            steps=8,
            optimizer=optimizer,
            table_rows=rows,
        )
        for optimizer in _OPTIMIZERS.value
        for rows in map(int, _TABLE_ROWS.value)
    ]
    comparison.run("embeddings", _SYSTEMS.value, workloads)


if __name__ == "__main__":
    app.run(main)
