"""A worker's side of the sums that the workers of a machine make among themselves.

See "Several workers on a machine" in docs/architecture.md.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.cluster.limits import available_bytes
from tf_syncdist.propagation.slices import ExchangePlan, Slice, min_even_slice_bytes
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, Payload, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.packing import copy_in
from tf_syncdist.transport.wire.shared_segment import Segment, SegmentError

# A smaller slice takes less time than asking for it.
_LEAST_BYTES = 2**18

# Sums of narrower values would have to be rounded once more.
_DTYPES = ("float32", "float64", "int32", "int64")

# The other workers of the machine take as much, and all need memory for more than this.
_SPARE = 16

# Workers use few segments at a time, and go on to others only where models change.
_MOST_OPENED = 64


class _Use(NamedTuple):
    """What a segment is used for: the values of an exchange that belong to a shard."""

    run: int
    exchange: int
    shard: int


class _Offered(NamedTuple):
    """A slice that this worker has offered.

    Args:
        readers: For whom this worker gets the result, too.
    """

    header: pb.Contribution
    part: Slice
    flat: Mapping[int, np.ndarray]
    readers: tuple[int, ...] = ()


class LocalSumsClient(SessionPart):
    """The part of a session that is about the other workers of this machine."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(neighbours=self._on_neighbours, local_sum=self._on_local_sum)
        self._at_hand: dict[tuple[_Use, int], _Offered] = {}
        # This worker's segments: those that are used, with who may still read results there.
        self._used: dict[_Use, tuple[Segment, set[int]]] = {}
        self._free: list[Segment] = []
        # Returns those of other workers by their offers; any thread may read them.
        self._opened = functools.lru_cache(_MOST_OPENED)(_open)

    def forget_before(self, run: int) -> None:
        """Takes note that this worker has done the runs before one."""
        self._at_hand = {key: one for key, one in self._at_hand.items() if key[0].run >= run}
        for use, (segment, readers) in list(self._used.items()):
            if use.run < run and not readers:
                self._free.append(segment)
                del self._used[use]
            elif use.run < run - 2:
                # Somebody is gone, or far behind.
                segment.close()
                del self._used[use]

    def abandon(self) -> None:
        """Forgets what was offered, and uses its memory for nothing else: others may be reading."""
        self._at_hand.clear()
        for segment, _ in self._used.values():
            segment.close()
        self._used.clear()

    def close(self) -> None:
        """Gives the memory back. May be called twice."""
        with self._changed:
            self.abandon()
            self._close_free()

    def _close_free(self) -> None:
        for segment in self._free:
            segment.close()
        self._free.clear()

    def _take(self, use: _Use, nbytes: int) -> Segment:
        """Returns the segment for a use, or raises a `SegmentError` if there is no memory."""
        if use not in self._used:
            fitting = [s for s in self._free if s.data.nbytes >= nbytes]
            if fitting:
                segment = min(fitting, key=lambda s: s.data.nbytes)
                self._free.remove(segment)
            else:
                self._close_free()
                available = available_bytes()
                if available is not None and available < _SPARE * nbytes:
                    raise SegmentError(f"no more than {available} bytes of memory are available")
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
        """Returns what is said in place of values that others of this machine are to read."""
        # With many shards, slices are smaller although the links carry as much.
        min_bytes = min(_LEAST_BYTES, min_even_slice_bytes(len(self._link.shards)))
        is_worth_it = part.nbytes >= min_bytes and part.dtype in _DTYPES
        if not self._link.shards[part.shard].has_neighbours or not is_worth_it:
            return None
        use = _Use(header.run, header.exchange, part.shard)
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
        """Sends a slice that was offered, with the values of others."""
        key = (_Use(message.run, message.exchange, shard.index), message.slice)
        offered = self._at_hand.get(key)
        if offered is None or self._link.is_leaving:
            return False
        exchanges = self._link.exchanges
        answer = exchanges.slice_message(offered.header, offered.part, offered.flat)
        if message.others:
            readers = tuple(other.worker for other in message.others)
            self._at_hand[key] = offered = offered._replace(readers=readers)
            answer = answer._replace(data=functools.partial(self._sum, offered, message.others))
        exchanges.post_slice(shard, answer)
        return False

    def _sum(self, offered: _Offered, others: Sequence[pb.LocalValues]) -> messages.Parts:
        """Returns the sum of this worker's values of a slice and of those that can be read."""
        _, part, flat, _ = offered
        message = pb.ToAggregator(contribution=offered.header)
        total = np.empty(part.elements, part.dtype)
        copy_in(part, flat, total.view(np.uint8))
        for other in others:
            try:
                values = self._read(other.memory, other.offset, part.nbytes)
            except SegmentError:
                # The shard asks that worker itself.
                continue
            with np.errstate(over="ignore", invalid="ignore"):
                total += values.view(part.dtype)
            message.contribution.others.append(other.worker)
        return messages.Parts(message, [total.view(np.uint8).data])

    def _read(self, memory: pb.Segment, offset: int, nbytes: int) -> np.ndarray:
        """Returns bytes of another worker's segment without copying them."""
        values = self._opened(memory.SerializeToString()).data[offset : offset + nbytes]
        if values.nbytes != nbytes:
            raise SegmentError(f"{nbytes} bytes at {offset} of {memory.size} cannot be read")
        return values

    def fetch(self, shard: ShardLink, result: pb.Result, payload: Payload) -> Payload | None:
        """Returns the values of a result, wherever they are; `None` if they cannot be read."""
        if not (self._used or result.HasField("memory")):
            return payload
        with self._changed:
            for use, (_, readers) in self._used.items():
                if use.run < result.run:
                    # Who is in a result has done the runs before.
                    readers.difference_update(result.contributors)
        if result.HasField("memory"):
            found = self._fetch(shard, result)
            if found is None:
                self._answer(shard, result, wanted=True)
            return found
        self._hand_on(shard, result, payload)
        return payload

    def _fetch(self, shard: ShardLink, result: pb.Result) -> Payload | None:
        """Returns a copy of a result that is in another worker's memory, `None` if it is not."""
        try:
            values = self._read(result.memory, result.location.offset, result.bytes)
        except SegmentError:
            return None
        result.ClearField("memory")
        result.ClearField("location")
        buffers = self._link.exchanges.destination(shard, result, result.bytes)
        if buffers is None:
            return values.copy().data
        start = 0
        for buffer in buffers:
            np.frombuffer(buffer, np.uint8)[:] = values[start : start + buffer.nbytes]
            start += buffer.nbytes
        return buffers

    def _hand_on(self, shard: ShardLink, result: pb.Result, payload: Payload) -> None:
        """Puts a result where others read it, if this worker gets it for them, too."""
        use = _Use(result.run, result.exchange, shard.index)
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
            np.concatenate([np.frombuffer(buffer, np.uint8) for buffer in buffers], out=there)
        self._answer(shard, result, failed=failed)

    def _answer(self, shard: ShardLink, result: pb.Result, **what: bool) -> None:
        answer = pb.LocalResult(
            run=result.run, exchange=result.exchange, slice=result.slice, **what
        )
        with self._changed:
            shard.tell_ahead(pb.ToAggregator(local_result=answer))


def _open(offer: bytes) -> Segment:
    return Segment.open(pb.Segment.FromString(offer))
