"""What benchmarks.hosts measures and how its rows read. Pure."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

# By how much the slow host's link is thinner.
SLOWNESS = 10

Row = dict[str, Any]


class Defaults(NamedTuple):
    """What a case is measured with where nothing else is asked for."""

    hosts: Sequence[int]
    gbps: float
    megabytes: float


CASES = {
    "equal": Defaults((2, 4, 8), 0.3, 25),
    "unlimited": Defaults((4,), 0, 100),
    "pairs": Defaults((2,), 0.3, 25),
    "slow": Defaults((4,), 0.3, 25),
    "slow_first": Defaults((4,), 0.3, 25),
    "thinned": Defaults((4,), 0.3, 25),
    "thinned_first": Defaults((4,), 0.3, 25),
    "late": Defaults((4,), 0.3, 25),
    "busy": Defaults((4,), 0.3, 25),
    "lost": Defaults((4,), 0.3, 25),
    "lost_first": Defaults((4,), 0.3, 25),
}


@dataclasses.dataclass(frozen=True)
class Case:
    """What all systems have to do.

    Attributes:
        name: One of `CASES`.
        hosts: How many there are.
        gbps: Bandwidth of their links in 10^9 bits per second; 0 is without limit.
        megabytes: Gradients of an exchange, in 10^6 bytes.
    """

    name: str
    hosts: int
    gbps: float
    megabytes: float

    @property
    def workers_each(self) -> int:
        """How many workers every host has."""
        return 2 if self.name == "pairs" else 1

    @property
    def slow_host(self) -> int | None:
        """The host whose link is thinner, or becomes so, or which gets little time of a core."""
        if self.name in ("slow_first", "thinned_first"):
            return 0
        return self.hosts - 1 if self.name in ("slow", "thinned", "late", "busy") else None

    @property
    def begins_thin(self) -> bool:
        """Whether its link is thin from the beginning."""
        return self.name in ("slow", "slow_first")

    @property
    def is_thinned(self) -> bool:
        """Whether its link becomes thin after the measured exchanges."""
        return self.name in ("thinned", "thinned_first")

    @property
    def lost_host(self) -> int | None:
        """The host that is killed in the middle."""
        return {"lost": self.hosts - 1, "lost_first": 0}.get(self.name)

    @property
    def bound_seconds(self) -> float | None:
        """What an exchange between equal hosts takes at least, `None` without a limit."""
        return 8e-3 * self._link_megabytes / self.gbps if self.gbps else None

    def bus_gbps(self, seconds: float) -> float:
        """Returns the bus bandwidth of an exchange, as nccl-tests define it."""
        return 8e-3 * self._link_megabytes / seconds

    @property
    def _link_megabytes(self) -> float:
        """What every link has to carry in each direction."""
        return 2 * (self.hosts - 1) / self.hosts * self.megabytes


class Exchange(NamedTuple):
    """When a worker began and ended one, as time.time()."""

    began_at: float
    ended_at: float


class Loss(NamedTuple):
    """What came after the loss of a host, in seconds after it.

    Args:
        next_round_seconds: When those left had done a whole exchange, if they did.
        ended_seconds: When the last of them had exited, if they did.
        last_words: The error with which the first of those that have exited by then did so.
        waited_seconds: For how long all this was waited for.
    """

    next_round_seconds: float | None
    ended_seconds: float | None
    last_words: str | None
    waited_seconds: float


class Recovery(NamedTuple):
    """What came after a link had become thin.

    Args:
        quick_again_seconds: Time until the other workers regained their speed, if they did.
        watched_seconds: For how long this was waited for.
    """

    quick_again_seconds: float | None
    watched_seconds: float


def exchange_seconds(case: Case, exchanges: Sequence[Exchange]) -> list[float]:
    """Returns how long a worker's exchanges took.

    Args:
        case: With a slow host, time in which others wait for it before an exchange counts, too.
        exchanges: The worker's, the first of which is only where the second one begins.
    """
    if case.slow_host is None:
        return [ended_at - began_at for began_at, ended_at in exchanges[1:]]
    ends = [exchange.ended_at for exchange in exchanges]
    return [end - before for before, end in zip(ends, ends[1:], strict=False)]


def next_round_seconds(workers: Sequence[Sequence[Exchange]], lost_at: float) -> float | None:
    """Returns how long after a loss every worker had done an exchange that began after it."""
    ends = [[e.ended_at for e in exchanges if e.began_at > lost_at] for exchanges in workers]
    return max(min(own) for own in ends) - lost_at if all(ends) else None


def quick_again(
    workers: Sequence[Sequence[Exchange]], thinned_at: float, usual_seconds: float, count: int
) -> tuple[float, list[float]] | None:
    """Returns when exchanges were quick again after a link had become thin, and how long they took.

    Args:
        workers: The exchanges of each worker but that behind the link.
        thinned_at: When it happened.
        usual_seconds: How long exchanges took before.
        count: So many quick ones in a row are wanted.

    Returns:
        The time from which on each took less than twice as long as before, in seconds after it
        happened, and what they took; `None` if they have not yet.
    """
    ends = [max(each.ended_at for each in same) for same in zip(*workers, strict=False)]
    ends = [end for end in ends if end > thinned_at]
    seconds = [end - before for before, end in zip(ends, ends[1:], strict=False)]
    for first in range(len(seconds) - count + 1):
        found = seconds[first : first + count]
        if max(found) < 2 * usual_seconds:
            return ends[first] - thinned_at, found
    return None


def row(
    case: Case, system: str, seconds: Sequence[float], outcome: Loss | Recovery | None = None
) -> Row:
    """Returns the row of a system that was measured."""
    median = statistics.median(seconds)
    return {
        **empty_row(case, system),
        "samples": len(seconds),
        "median_seconds": median,
        "min_seconds": min(seconds),
        "max_seconds": max(seconds),
        "bus_gbps": case.bus_gbps(median),
        **(outcome._asdict() if outcome else {}),
    }


def empty_row(case: Case, system: str) -> Row:
    """Returns the row of a system of which nothing is known yet."""
    return {
        "case": case.name,
        "system": system,
        "hosts": case.hosts,
        "gbps": case.gbps,
        "megabytes": case.megabytes,
        "median_seconds": None,
        "bound_seconds": case.bound_seconds,
    }


def outcome_in_words(row: Row) -> str:
    """Describes the outcome of a host failure or a link slowdown; empty for other cases."""
    if "watched_seconds" in row:
        if row["quick_again_seconds"] is None:
            return f"slow for {row['watched_seconds']:.0f} s"
        return f"recovered after {row['quick_again_seconds']:.1f} s"
    if "waited_seconds" not in row:
        return ""
    if row["next_round_seconds"] is not None:
        return f"resumed after {row['next_round_seconds']:.1f} s"
    if row["ended_seconds"] is not None:
        return f"ended after {row['ended_seconds']:.0f} s"
    return f"hung for {row['waited_seconds']:.0f} s"


def table(rows: Sequence[Row]) -> str:
    """Returns rows as aligned text."""
    head = ["case", "hosts", "Gb/s", "MB", "system", "median s", "bound s", "bus Gb/s", "of link"]
    lines = [[*head, "outcome"]]
    for row in rows:
        seconds, bound = row["median_seconds"], row["bound_seconds"]
        cells = [row["case"], row["hosts"], row["gbps"] or "-", f"{row['megabytes']:g}"]
        cells += [row["system"], f"{seconds:.3f}" if seconds else "failed"]
        cells += [f"{bound:.3f}" if bound else "-", f"{row['bus_gbps']:.3f}" if seconds else "-"]
        cells += [share(row) or "-", outcome_in_words(row)]
        lines.append([str(cell) for cell in cells])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def share(row: Mapping[str, Any]) -> str:
    """Returns which part of a link's bandwidth a row's bus bandwidth is, nothing if unknown."""
    seconds, bound = row["median_seconds"], row["bound_seconds"]
    return f"{100 * bound / seconds:.0f} %" if seconds and bound else ""
