"""Slices in memory: the pieces of tensors that they are made of, one after the other."""

import itertools
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from tf_syncdist.propagation import rows
from tf_syncdist.propagation.rows import Rows
from tf_syncdist.propagation.slices import ExchangePlan, Slice
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.helper_threads import between, over_ranges

# NumPy releases the GIL for a copy. Getting it back can take longer than copying this much.
_MIN_RELEASING_BYTES = 2**17

# A target and a source: contiguous byte arrays of the same size.
type Copy = tuple[np.ndarray, np.ndarray]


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
        unscaled_elements=part.unscaled_elements,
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
    buffers = buffers_of(part, flat)
    copy(list(zip(divided_like(data, buffers), buffers, strict=True)))


def copies_out(
    part: Slice, payload: memoryview, flat: Sequence[np.ndarray], but: Collection[int] = ()
) -> list[Copy]:
    """Returns the copies that write a slice's bytes into its tensors, except those in `but`."""
    buffers = buffers_of(part, flat)
    pairs = zip(buffers, divided_like(np.frombuffer(payload, np.uint8), buffers), strict=True)
    return [pair for span, pair in zip(part.spans, pairs, strict=True) if span.tensor not in but]


def divided_like(data: np.ndarray, buffers: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Returns consecutive views of `data` with the sizes of `buffers`."""
    ends = itertools.accumulate(map(len, buffers), initial=0)
    return [data[start:stop] for start, stop in itertools.pairwise(ends)]


def copy(copies: Sequence[Copy]) -> None:
    """Executes copies, on several threads if they are large."""
    targets, sources = [target for target, _ in copies], [source for _, source in copies]
    nbytes = sum(map(len, targets))

    def copy_range(start: int, stop: int) -> None:
        if stop - start == nbytes:
            for target, source in copies:
                target[...] = source
            return
        pairs = zip(between(targets, start, stop), between(sources, start, stop), strict=True)
        for target, source in pairs:
            if len(target) < _MIN_RELEASING_BYTES:
                target.data[:] = source.data
            else:
                target[...] = source

    over_ranges(copy_range, nbytes)
