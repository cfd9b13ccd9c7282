"""Chooses the result history that a job keeps after a split brain. No I/O, clocks or locks."""

import collections
from collections.abc import Mapping


def prevailing_lineage(lineages: Mapping[int, int]) -> int | None:
    """Returns the most common result-history checksum, or `None` if there is none.

    A tie goes to the lowest worker, as it does in a quorum: only that worker's half can have
    continued alone and written a checkpoint.

    Args:
        lineages: The checksum of each contributor that can serve a state transfer.
    """
    counts = collections.Counter(lineages.values())
    winner = min(lineages, key=lambda worker: (-counts[lineages[worker]], worker), default=None)
    return None if winner is None else lineages[winner]
