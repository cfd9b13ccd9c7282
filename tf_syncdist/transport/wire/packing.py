"""Slices in memory: the pieces of tensors that they are made of, one after the other."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from tf_syncdist.propagation import rows
from tf_syncdist.propagation.rows import Rows
from tf_syncdist.propagation.slices import ExchangePlan, Slice
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.helper_threads import between, over_ranges


def header_of(part: Slice, plan: ExchangePlan, run: int, exchange: int) -> pb.Contribution:
    """Returns what is said about a slice besides its values."""
    return pb.Contribution(
        step=run,
        all_reduce=exchange,
        slice=part.index,
        num_slices=plan.num_slices[part.shard],
        dtype=part.dtype.upper(),
        elements=part.elements,
        layout=plan.layout,
        priority=part.priority,
        offset=part.offset,
        buffer_bytes=0 if part.row_elements else plan.nbytes[part.shard],
    )


def flattened(array: np.ndarray | Rows) -> np.ndarray | Rows:
    """Returns a tensor as it is cut; of one that travels by rows, each row once."""
    if isinstance(array, Rows):
        return rows.unique(array)
    return np.ascontiguousarray(array).reshape(-1)


def buffers_of(
    part: Slice, flat: Mapping[int, np.ndarray] | Sequence[np.ndarray]
) -> list[np.ndarray]:
    """Returns the bytes of a slice, piece by piece, where they are."""
    return [flat[tensor][first:stop].view(np.uint8) for tensor, first, stop in part.spans]


def copy_in(part: Slice, flat: Mapping[int, np.ndarray], data: np.ndarray) -> None:
    """Writes a slice of some tensors into as many bytes."""
    gather(buffers_of(part, flat), data)


def copy_out(
    part: Slice, payload: memoryview, flat: Sequence[np.ndarray], but: Collection[int] = ()
) -> None:
    """Writes the bytes of a slice into tensors, but for some of them."""
    data, buffers = np.frombuffer(payload, np.uint8), buffers_of(part, flat)
    if not but:
        scatter(data, buffers)
        return
    start = 0
    for span, buffer in zip(part.spans, buffers, strict=True):
        if span.tensor not in but:
            buffer[...] = data[start : start + buffer.nbytes]
        start += buffer.nbytes


def gather(buffers: Sequence[np.ndarray], data: np.ndarray) -> None:
    """Copies consecutive byte arrays into `data`, which has their total size."""

    def copy(start: int, stop: int) -> None:
        whole = stop - start == len(data)
        np.concatenate(buffers if whole else between(buffers, start, stop), out=data[start:stop])

    over_ranges(copy, len(data))


def scatter(data: np.ndarray, buffers: Sequence[np.ndarray]) -> None:
    """Copies `data` into consecutive byte arrays."""

    def copy(start: int, stop: int) -> None:
        for buffer in buffers if stop - start == len(data) else between(buffers, start, stop):
            buffer[...] = data[start : start + len(buffer)]
            start += len(buffer)

    over_ranges(copy, len(data))
