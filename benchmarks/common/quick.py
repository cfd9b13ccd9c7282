"""`--quick` of the benchmarks: one small case, which takes seconds and measures nothing."""

from __future__ import annotations

from typing import Any

from absl import flags

QUICK = flags.DEFINE_boolean("quick", False, "Whether to see only that everything works.")


def shrink(**values: Any) -> None:
    """With --quick, gives values to those flags that were not given any."""
    if QUICK.value:
        for name, value in values.items():
            if not flags.FLAGS[name].present:
                flags.FLAGS[name].value = value
