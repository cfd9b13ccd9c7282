"""Compares the numbers that give a checkpoint's step its meaning with this run's. No I/O.

Checkpoints store them by these names, which messages also show. `None` means unknown.
"""

from collections.abc import Mapping

Settings = Mapping[str, int | None]

BATCH_SIZE = "batch size"
EXECUTION = "value of `steps_per_execution`"
BATCHES = "number of batches"
STEPS = "number of steps per epoch"
SOURCES = "number of files or elements in the sources"


def changed(stored: Settings, own: Settings) -> str:
    """Describes the first number that differs, or returns ""."""
    for name, value in own.items():
        if None not in (value, stored.get(name)) and value != stored[name]:
            return f"the {name} is {value} in this program and {stored[name]} in the backup"
    return ""


def resized(stored: Settings, own: Settings, has_other_replicas: bool) -> str:
    """Like `changed`, unless the script batches its data differently for the same replicas."""
    is_edited = changed(stored, {name: own.get(name) for name in (BATCH_SIZE, EXECUTION)})
    return "" if is_edited and not has_other_replicas else changed(stored, own)
