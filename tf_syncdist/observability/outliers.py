"""Selects the workers that the report of a large job lists individually. No I/O."""

import itertools
import statistics
from collections.abc import Iterable, Sequence

# Up to this many workers, a report has a line for each.
MAX_LISTED = 12
_MAX_OUTLIERS = 8
# An outlier exceeds the median by this many median absolute deviations (3.4 sigma, if normal).
_DEVIATIONS = 5.0


def find(*measures: tuple[Sequence[float], float]) -> list[int]:
    """Returns the positions of the worst outliers, the worst first.

    The measures take turns, so that many outliers of one kind do not hide another kind.

    Args:
        measures: For each measure, a value per worker, where higher is worse, and the excess over
            the median that is too small to mention.
    """
    turns = itertools.zip_longest(*(_ranked(*measure) for measure in measures))
    positions = (position for turn in turns for position in turn if position is not None)
    return list(dict.fromkeys(positions))[:_MAX_OUTLIERS]


def _ranked(values: Sequence[float], tolerance: float) -> list[int]:
    median = statistics.median_low(values)
    deviation = statistics.median_low(abs(value - median) for value in values)
    limit = median + max(tolerance, _DEVIATIONS * deviation)
    positions = [position for position, value in enumerate(values) if value > limit]
    return sorted(positions, key=lambda position: -values[position])


def name_rest(count: int, total: int) -> str:
    """Returns the subject of the line about the `count` workers that are not listed."""
    return f"{'all' if count == total else 'the other'} {count} workers"


def span(values: Iterable[float], form: str = ".0f") -> str:
    """Returns "3 to 7", or "3" if the minimum and the maximum are printed the same."""
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(format(ordered[end], form) for end in (0, -1)))


def index_ranges(indices: Sequence[int]) -> str:
    """Lists ascending indices; a long list is shortened to ranges, as in "2, 5 to 99"."""
    if len(indices) <= MAX_LISTED:
        return ", ".join(map(str, indices))
    groups = itertools.groupby(enumerate(indices), key=lambda pair: pair[1] - pair[0])
    return ", ".join(span(index for _, index in group) for _, group in groups)
