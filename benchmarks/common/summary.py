"""The order in which systems take turns, and the formatting of repeated measurements."""

import statistics
from collections.abc import Iterable, Sequence


def in_turn(systems: Sequence[str], turn: int) -> list[str]:
    """Reverses the order in every other turn, so that a drift in speed favors no system."""
    return list(reversed(systems) if turn % 2 else systems)


def median_and_range(values: Iterable[float], spec: str) -> str:
    """Returns "median (min–max)" in the format `spec`, or "" if there are no values."""
    ordered = sorted(values)
    if not ordered:
        return ""
    low, high = ordered[0], ordered[-1]
    separator = " to " if low < 0 else "–"
    return f"{statistics.median(ordered):{spec}} ({low:{spec}}{separator}{high:{spec}})"


def markdown(head: Sequence[str], body: Iterable[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(line) + " |" for line in (head, ["---"] * len(head), *body))
