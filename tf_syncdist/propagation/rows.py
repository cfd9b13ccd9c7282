"""Tables of which few rows are not zero, as the gradients of embeddings are. Pure.

On the wire such a slice is the numbers of its rows as int64, each once and in ascending order,
then the rows themselves.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

_INDEX_BYTES = 8


class Rows(NamedTuple):
    """Some rows of a table. Unless it is said otherwise, one may come twice."""

    indices: np.ndarray
    values: np.ndarray

    @property
    def nbytes(self) -> int:
        return self.indices.size * _INDEX_BYTES + self.values.nbytes


class RowCollector:
    """Collects the sparse result for one table, whose slices may arrive in any order."""

    def __init__(self, dtype: str, shape: tuple[int, ...]) -> None:
        self.dtype = np.dtype(dtype)
        self._row_shape = shape[1:]
        self._slices: dict[int, Rows] = {}

    def put(self, first_row: int, rows: Rows) -> None:
        """Stores the rows of the slice that starts at `first_row`, and is numbered from there."""
        values = rows.values.reshape(len(rows.indices), *self._row_shape)
        self._slices[first_row] = Rows(rows.indices + first_row, values)

    def result(self) -> Rows:
        """Returns a copy of the collected rows, in ascending order."""
        empty = Rows(np.zeros(0, np.int64), np.zeros((0, *self._row_shape), self.dtype))
        return concatenate([empty, *(self._slices[first] for first in sorted(self._slices))])


def concatenate(parts: Sequence[Rows]) -> Rows:
    indices = np.concatenate([part.indices for part in parts])
    return Rows(indices, np.concatenate([part.values for part in parts]))


def unique(rows: Rows) -> Rows:
    order = np.argsort(rows.indices, kind="stable")
    indices = rows.indices[order]
    starts = np.flatnonzero(np.diff(indices, prepend=indices[:1] - 1))
    values = rows.values.take(order[starts], axis=0)
    if starts.size < indices.size:
        # `reduceat` is slow for each result row, so it gets only the rows that repeat.
        counts = np.diff(starts, append=indices.size)
        repeats = counts > 1
        repeated = rows.values.take(order[np.repeat(repeats, counts)], axis=0)
        offsets = np.cumsum(counts[repeats]) - counts[repeats]
        values[repeats] = np.add.reduceat(repeated, offsets, axis=0)
    return Rows(indices[starts], values)


def between(rows: Rows, start: int, stop: int) -> Rows:
    """Returns the rows from `start` to below `stop`, numbered from `start`."""
    first, last = np.searchsorted(rows.indices, (start, stop))
    return Rows(rows.indices[first:last] - start, rows.values[first:last])


def dense(rows: Rows, num_rows: int) -> np.ndarray:
    table = np.zeros((num_rows, rows.values.shape[1]), rows.values.dtype)
    table[rows.indices] = rows.values
    return table


def pack(rows: Rows) -> tuple[np.ndarray, np.ndarray]:
    """Returns the bytes of rows as they go to the wire, in two pieces."""
    indices = np.ascontiguousarray(rows.indices, "<i8")
    return indices.view(np.uint8), np.ascontiguousarray(rows.values).reshape(-1).view(np.uint8)


def unpack(data: np.ndarray, dtype: np.dtype, row_elements: int, num_rows: int) -> Rows:
    size = _INDEX_BYTES + row_elements * dtype.itemsize
    count, rest = divmod(data.nbytes, size)
    if rest or count > num_rows:
        raise ValueError(
            f"Expected at most {num_rows} rows of {size} bytes. Received: {data.nbytes} bytes."
        )
    split = count * _INDEX_BYTES
    indices = np.frombuffer(data[:split], "<i8")
    in_order = bool(np.all(indices[1:] > indices[:-1]))
    if not in_order or (count and not 0 <= indices[0] <= indices[-1] < num_rows):
        raise ValueError(
            f"Expected row indices in ascending order, from 0 to {num_rows - 1}. Received: {count} "
            "indices, at least one of which is repeated, out of order or out of range."
        )
    values = np.frombuffer(data[split:], dtype).reshape(count, row_elements)
    return Rows(indices, values)


def add(parts: Sequence[Rows], num_rows: int) -> Rows | np.ndarray:
    """Adds up tables, each with every row once, in their order.

    Returns rows in ascending order, or the whole table if that is smaller.
    """
    first = parts[0].values
    # A stable sort merges the sorted parts, which is several times as fast as `np.unique`.
    merged = np.sort(np.concatenate([p.indices for p in parts]), kind="stable")
    where = merged[np.diff(merged, prepend=-1) > 0]
    row_bytes = first.shape[1] * first.itemsize
    whole = where.size * (_INDEX_BYTES + row_bytes) >= num_rows * row_bytes
    total = np.zeros((num_rows if whole else where.size, first.shape[1]), first.dtype)
    for number, part in enumerate(parts):
        at = part.indices if whole else np.searchsorted(where, part.indices)
        # Several workers may overflow to infinity together; the training program sees the value.
        with np.errstate(over="ignore", invalid="ignore"):
            total[at] = total.take(at, axis=0) + part.values if number else part.values
    return total if whole else Rows(where, total)
