"""Finds the rows of one training in a `CSVLogger` file, and makes them complete. No I/O.

With `append=True`, the file may also hold other trainings, and other ones on each host. A row
counts as this training's if it has the same epoch and loss, or if it continues such a row.
"""

from collections.abc import Sequence
from typing import NamedTuple


class Row(NamedTuple):
    """A line of the file.

    Attributes:
        epoch: Its epoch; negative if it has none.
        key: Is equal for the rows that two workers write for the same epoch of a training.
        text: The line, with its ending.
    """

    epoch: int
    key: tuple[str, ...]
    text: str


class Merged(NamedTuple):
    """The rows of a file: those of one training, and the others before and after them."""

    before: list[Row]
    own: list[Row]
    after: list[Row]


def merge(
    found: Sequence[Row], known: Sequence[Row], start: int, next_epoch: int, is_last: bool
) -> Merged:
    """Returns the rows of a file in which a training has each completed epoch once.

    Args:
        found: The rows in the file.
        known: The rows that the training's logs yield, in order.
        start: How many rows preceded the training, perhaps in the file of another host.
        next_epoch: The training will repeat this epoch and later ones, so their rows are dropped.
        is_last: Whether later rows that equal the training's are duplicates.
    """
    first = end = _first_row(found, known, start, next_epoch)
    while end < len(found) and (end == first or found[end].epoch > found[end - 1].epoch):
        end += 1
    # An existing row may have values that only its writer knew.
    by_epoch = {row.epoch: row for row in (*known, *found[first:end])}
    own = [by_epoch[epoch] for epoch in sorted(by_epoch) if epoch < next_epoch]
    duplicates = {row.key for row in known if is_last}
    return Merged([*found[:first]], own, [row for row in found[end:] if row.key not in duplicates])


def _first_row(found: Sequence[Row], known: Sequence[Row], start: int, next_epoch: int) -> int:
    if not known:
        # A kill may have come between the first row and its checkpoint.
        is_repeated = len(found) == start + 1 and found[start].epoch >= next_epoch
        return start if is_repeated else len(found)
    present = {row.key for row in found}
    key = next((row.key for row in known if row.key in present), None)
    matches = [index for index, row in enumerate(found) if row.key == key]
    return start if start in matches else max(matches, default=len(found))
