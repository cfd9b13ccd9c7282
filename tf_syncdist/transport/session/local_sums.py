"""The worker's side of host-local aggregation: workers on one machine send a single sum.

See `aggregation/reduce/local_sums.py` for the protocol.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.cluster.limits import available_bytes
from tf_syncdist.propagation.slices import ExchangePlan, Slice, min_even_slice_bytes
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.contributions import ContributionSender
from tf_syncdist.transport.session.link import Link, Payload, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.helper_threads import over_ranges
from tf_syncdist.transport.wire.packing import copy, copy_in, divided_like
from tf_syncdist.transport.wire.shared_segment import Segment, SegmentError

# Sending a smaller slice directly is faster than the extra round trip.
_LEAST_BYTES = 2**18

# Partial sums in narrower dtypes would add a rounding error.
_DTYPES = ("float32", "float64", "int32", "int64")

# Free memory must be this multiple of a new segment's size: the machine's other workers allocate
# the same amount, and training needs memory too.
_SPARE = 16

# Number of peer segments kept open. Workers use few at a time, and new ones only if the model
# changes.
_MOST_OPENED = 64


class _Use(NamedTuple):
    """Identifies a segment's contents: one shard's part of one all-reduce."""

    step: int
    all_reduce: int
    shard: int


class _Offered(NamedTuple):
    """A slice that this worker has offered for a host-local sum.

    Args:
        readers: The local peers to which this worker must forward the result.
    """

    header: pb.Contribution
    part: Slice
    flat: Mapping[int, np.ndarray]
    readers: tuple[int, ...] = ()


class LocalSumsClient(SessionPart):
    """Sums gradients and shares results with the other workers on this machine."""

    def __init__(self, link: Link, sender: ContributionSender) -> None:
        super().__init__(link)
        self._sender = sender
        link.route(neighbours=self._on_neighbours, local_sum=self._on_local_sum)
        self._at_hand: dict[tuple[_Use, int], _Offered] = {}
        # This worker's segments in use, each with the peers that may still read results from it.
        self._used: dict[_Use, tuple[Segment, set[int]]] = {}
        self._free: list[Segment] = []
        # Opens a peer's segment from its serialized offer. Any thread may read these segments.
        self._opened = functools.lru_cache(_MOST_OPENED)(_open)

    def forget_before(self, step: int) -> None:
        """Drops the gradients shared with local peers before `step`, and reuses the memory."""
        self._at_hand = {key: one for key, one in self._at_hand.items() if key[0].step >= step}
        for use, (segment, readers) in list(self._used.items()):
            if use.step < step and not readers:
                self._free.append(segment)
                del self._used[use]
            elif use.step < step - 2:
                # A reader has disconnected or is far behind, so the segment cannot be reused.
                segment.close()
                del self._used[use]

    def abandon(self) -> None:
        """Drops all gradients shared with local peers, without reusing memory they may read."""
        self._at_hand.clear()
        for segment, _ in self._used.values():
            segment.close()
        self._used.clear()

    def close(self) -> None:
        """Releases all shared-memory segments. Idempotent."""
        with self._changed:
            self.abandon()
            self._close_free()

    def _close_free(self) -> None:
        for segment in self._free:
            segment.close()
        self._free.clear()

    def _take(self, use: _Use, nbytes: int) -> Segment:
        """Returns a reused or new shared-memory segment; raises `SegmentError` if out of memory."""
        if use not in self._used:
            fitting = [s for s in self._free if s.data.nbytes >= nbytes]
            if fitting:
                segment = min(fitting, key=lambda s: s.data.nbytes)
                self._free.remove(segment)
            else:
                self._close_free()
                available = available_bytes()
                if available is not None and available < _SPARE * nbytes:
                    raise SegmentError(
                        f"too little memory for host-local aggregation ({available} bytes are "
                        "available)"
                    )
                segment = Segment.create(nbytes)
            self._used[use] = (segment, set())
        return self._used[use][0]

    def _on_neighbours(self, shard: ShardLink, message: pb.Neighbours, *_: object) -> bool:
        shard.has_neighbours = self.config.worker in message.workers
        return False

    def offer(
        self,
        header: pb.Contribution,
        part: Slice,
        plan: ExchangePlan,
        flat: Mapping[int, np.ndarray],
    ) -> bytes | None:
        """Copies a slice to shared memory for a host-local sum, and returns the offer message.

        Returns `None` if the caller must send the slice directly.
        """
        # With many shards, slices are smaller although the links carry as much.
        min_bytes = min(_LEAST_BYTES, min_even_slice_bytes(len(self._link.shards), plan.link))
        is_worth_it = part.nbytes >= min_bytes and part.dtype in _DTYPES
        if not self._link.shards[part.shard].has_neighbours or not is_worth_it:
            return None
        use = _Use(header.step, header.all_reduce, part.shard)
        with self._changed:
            try:
                segment = self._take(use, plan.nbytes[part.shard])
            except SegmentError:
                return None
            self._at_hand[use, part.index] = _Offered(header, part, flat)
        copy_in(part, flat, segment.data[part.offset : part.offset + part.nbytes])
        message = pb.ToAggregator(offer=header)
        message.offer.memory.CopyFrom(segment.offer)
        message.offer.location.offset = part.offset
        return messages.encode(message)

    def _on_local_sum(self, shard: ShardLink, message: pb.LocalSum, *_: object) -> bool:
        """Sends an offered slice at the shard's request, summed with local peers' gradients."""
        key = (_Use(message.step, message.all_reduce, shard.index), message.slice)
        offered = self._at_hand.get(key)
        if offered is None or self._link.is_leaving:
            return False
        answer = self._sender.slice_message(offered.header, offered.part, offered.flat)
        if message.others:
            readers = tuple(other.worker for other in message.others)
            self._at_hand[key] = offered = offered._replace(readers=readers)
            answer = answer._replace(data=functools.partial(self._sum, offered, message.others))
        self._sender.post_slice(shard, answer)
        return False

    def _sum(self, offered: _Offered, others: Sequence[pb.LocalValues]) -> messages.Parts:
        """Returns a message with the sum of a slice over this worker and its readable peers."""
        _, part, flat, _ = offered
        message = pb.ToAggregator(contribution=offered.header)
        total = np.empty(part.elements, part.dtype)
        copy_in(part, flat, total.view(np.uint8))
        for other in others:
            try:
                values = self._read(other.memory, other.offset, part.nbytes)
            except SegmentError:
                # The shard will request that worker's gradients directly.
                continue
            add = functools.partial(_add, total, values.view(part.dtype))
            over_ranges(add, total.size, total.itemsize)
            message.contribution.others.append(other.worker)
        return messages.Parts(message, [total.view(np.uint8).data])

    def _read(self, memory: pb.Segment, offset: int, nbytes: int) -> np.ndarray:
        """Returns bytes of another worker's segment without copying them."""
        values = self._opened(memory.SerializeToString()).data[offset : offset + nbytes]
        if values.nbytes != nbytes:
            raise SegmentError(
                f"cannot read {nbytes} bytes at offset {offset} of a shared-memory segment of "
                f"{memory.size} bytes"
            )
        return values

    def fetch(self, shard: ShardLink, result: pb.Result, payload: Payload) -> Payload | None:
        """Returns a result's data from `payload` or a peer's memory; `None` if it is unreadable."""
        if not (self._used or result.HasField("memory")):
            return payload
        with self._changed:
            for use, (_, readers) in self._used.items():
                if use.step < result.step:
                    # The contributors to this result have finished reading earlier results.
                    readers.difference_update(result.contributors)
        if result.HasField("memory"):
            found = self._fetch(shard, result)
            if found is None:
                self._answer(shard, result, wanted=True)
            return found
        self._hand_on(shard, result, payload)
        return payload

    def _fetch(self, shard: ShardLink, result: pb.Result) -> Payload | None:
        """Copies a result out of a local peer's shared memory; returns `None` on failure."""
        try:
            values = self._read(result.memory, result.location.offset, result.bytes)
        except SegmentError:
            return None
        result.ClearField("memory")
        result.ClearField("location")
        buffers = self._link.exchanges.destination(shard, result, result.bytes)
        if buffers is None:
            return values.copy().data
        targets = [np.frombuffer(buffer, np.uint8) for buffer in buffers]
        copy(list(zip(targets, divided_like(values, targets), strict=True)))
        return buffers

    def _hand_on(self, shard: ShardLink, result: pb.Result, payload: Payload) -> None:
        """Copies a result to shared memory if this worker must forward it to local peers."""
        use = _Use(result.step, result.all_reduce, shard.index)
        with self._changed:
            offered = self._at_hand.get((use, result.slice))
            if offered is None or not offered.readers:
                return
            segment, readers = self._used[use]
            readers.update(offered.readers)
        part = offered.part
        failed = result.bytes != part.nbytes
        if not failed:
            buffers = [payload] if isinstance(payload, memoryview) else payload
            there = segment.data[part.offset : part.offset + part.nbytes]
            sources = [np.frombuffer(buffer, np.uint8) for buffer in buffers]
            copy(list(zip(divided_like(there, sources), sources, strict=True)))
        self._answer(shard, result, failed=failed)

    def _answer(self, shard: ShardLink, result: pb.Result, **what: bool) -> None:
        answer = pb.LocalResult(
            step=result.step, all_reduce=result.all_reduce, slice=result.slice, **what
        )
        with self._changed:
            shard.send_urgent(pb.ToAggregator(local_result=answer))


def _add(total: np.ndarray, values: np.ndarray, start: int, stop: int) -> None:
    with np.errstate(over="ignore", invalid="ignore"):
        total[start:stop] += values[start:stop]


def _open(offer: bytes) -> Segment:
    return Segment.open(pb.Segment.FromString(offer))
