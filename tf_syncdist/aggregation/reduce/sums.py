"""Sums of contributions, in place.

float16, bfloat16 and blocks of int8 exist on the wire only: their sums are float32.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.aggregation.reduce import half_floats
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import helper_threads, int8_blocks

# What a value is on the wire, and what its sum is.
DTYPES: dict[int, tuple[np.dtype, np.dtype]] = {
    pb.FLOAT32: (np.dtype("<f4"), np.dtype("<f4")),
    pb.FLOAT64: (np.dtype("<f8"), np.dtype("<f8")),
    pb.INT32: (np.dtype("<i4"), np.dtype("<i4")),
    pb.INT64: (np.dtype("<i8"), np.dtype("<i8")),
    pb.FLOAT16: (np.dtype("<f2"), np.dtype("<f4")),
    # NumPy has no bfloat16.
    pb.BFLOAT16: (np.dtype("<u2"), np.dtype("<f4")),
    pb.UINT64: (np.dtype("<u8"), np.dtype("<f4")),
}

# How many values an element on the wire stands for, if not one.
VALUES: dict[int, int] = {pb.UINT64: int8_blocks.VALUES}

# A conversion passes over its values several times, so it takes this many at a time, which stay in
# the cache. With fewer, the threads would wait for the GIL between the passes.
_BLOCK_VALUES = 2**17
# A sum with conversions takes at least this many times as long as one without.
_CONVERSION_COST = 2


class Term(NamedTuple):
    """An array in a sum.

    Attributes:
        values: One-dimensional, in the format `dtype`.
        dtype: A `DataType` of the protocol.
        weight: A factor that the sender of narrowed values has not applied.
    """

    values: np.ndarray
    dtype: int
    weight: float | None = None

    @property
    def is_narrowed(self) -> bool:
        on_wire, summed = DTYPES[self.dtype]
        return on_wire != summed

    def widened(self) -> np.ndarray:
        """Returns the values as they are summed, which includes their weight."""
        values = widen(self.values, self.dtype)
        if self.weight is not None:
            with np.errstate(over="ignore", invalid="ignore"):
                values *= np.float32(self.weight)
        return values


def widen(values: np.ndarray, dtype: int) -> np.ndarray:
    """Returns values as they are summed; the same array unless they were narrowed for the wire."""
    if dtype == pb.BFLOAT16:
        return half_floats.from_bfloat16(values)
    if dtype == pb.UINT64:
        return int8_blocks.decode(values)
    return half_floats.from_float16(values) if dtype == pb.FLOAT16 else values


def narrow(total: np.ndarray, dtype: int, out: np.ndarray) -> None:
    """Rounds float32 values to the nearest ones of a narrower type, half-way cases to even."""
    if dtype == pb.BFLOAT16:
        half_floats.to_bfloat16(total, out)
    elif dtype == pb.FLOAT16:
        half_floats.to_float16(total, out)
    else:
        with np.errstate(over="ignore", invalid="ignore"):
            out[...] = int8_blocks.encode(total)


def add_terms(
    terms: Sequence[Term], out: Term, rescale: Callable[[np.ndarray], None] = lambda total: None
) -> None:
    """Writes the sum of `terms` to `out`, which may also be the first term.

    Each element is summed in the order of the terms, so the number of threads changes no bit.

    Args:
        rescale: Changes a part of the sum in place, before it is narrowed.
    """
    # Ranges count the elements of the coarsest format, so that no block of int8 is divided.
    unit = max(VALUES.get(term.dtype, 1) for term in (*terms, out))
    size = out.values.size * VALUES.get(out.dtype, 1) // unit
    converts = any(term.is_narrowed for term in (*terms, out))

    def part(term: Term, start: int, stop: int) -> Term:
        factor = unit // VALUES.get(term.dtype, 1)
        return Term(term.values[start * factor : stop * factor], term.dtype, term.weight)

    def add_block(start: int, stop: int) -> None:
        target, first = part(out, start, stop).values, part(terms[0], start, stop).widened()
        # Before a narrowed result, the first term is either a widened copy or the running sum.
        total = first if out.is_narrowed else target
        for term in terms[1:]:
            add(total, first, part(term, start, stop).widened())
            first = total
        if first is not total and terms[0] is not out:
            total[...] = first
        rescale(total)
        if out.is_narrowed:
            narrow(total, out.dtype, target)

    def add_range(start: int, stop: int) -> None:
        blocks = -(-(stop - start) * unit // _BLOCK_VALUES) if converts else 1
        for first, last in helper_threads.equal_ranges(stop - start, blocks):
            add_block(start + first, start + last)

    value_bytes = DTYPES[out.dtype][1].itemsize * (_CONVERSION_COST if converts else 1)
    helper_threads.over_ranges(add_range, size, unit * value_bytes)


def add(total: np.ndarray, first: np.ndarray | None, values: np.ndarray) -> None:
    """Adds values to what has been summed so far: `first`, or what is in `total`."""
    # Several workers may overflow to infinity together; the training program sees the value.
    with np.errstate(over="ignore", invalid="ignore"):
        np.add(total if first is None else first, values, out=total)


def scale(total: np.ndarray, contributions: float, replicas_to_aggregate: int) -> None:
    """Turns a sum into the mean over the contributions, times N.

    With exactly N contributions that is the sum itself, bit for bit. Weighted contributions count
    by their weights, and the mean over no weight is zero.
    """
    if contributions == replicas_to_aggregate:
        return
    if not contributions:
        total[...] = 0
        return
    factor = replicas_to_aggregate / contributions
    if total.dtype.kind == "i":
        total[...] = np.rint(total * factor)
        return
    with np.errstate(over="ignore", invalid="ignore"):
        total *= total.dtype.type(factor)
