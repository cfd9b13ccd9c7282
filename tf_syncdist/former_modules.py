"""Keeps the module names of earlier versions valid, because users' files contain them.

A pickle names the module of each class and function, and so does the configuration of a Keras
layer such as `Lambda(gather_batch)`.
"""

import importlib
import sys
import types
from typing import Any

# Public objects and the classes of their attributes, by the full names that they had up to version
# 0.4.0, with their current modules.
_MOVED = {
    "tf_syncdist.functions.caller.run": "tf_syncdist.cluster.run_function.caller",
    "tf_syncdist.training.checkpoints.backup_schedule.BackupOptions": (
        "tf_syncdist.checkpoints.backup_schedule"
    ),
    "tf_syncdist.training.compression.settings.LowRankCompression": (
        "tf_syncdist.step.compression.settings"
    ),
    "tf_syncdist.training.losses.whole_batch.gather_batch": (
        "tf_syncdist.loss_weighting.whole_batch"
    ),
    "tf_syncdist.training.tf_internals.variables.variables_sha256": (
        "tf_syncdist.tf_internals.variables"
    ),
}


class _Alias(types.ModuleType):
    """A former module, which imports the current one when a moved object is needed."""

    def __getattr__(self, name: str) -> Any:
        # Tools probe every loaded module for attributes; that must not import TensorFlow.
        if (current := _MOVED.get(f"{self.__name__}.{name}")) is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(current), name)


def register_aliases() -> None:
    """Makes the former modules, and the packages that contained them, importable."""
    for former in _MOVED:
        name = former.rpartition(".")[0]
        while name not in sys.modules:
            sys.modules[name] = _Alias(name)
            name = name.rpartition(".")[0]
