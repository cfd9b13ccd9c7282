"""Memory that the service and workers of the same machine share.

The results of an all-reduce are stored in a block of the service's segments, so a worker can read
large tensors without copying. A block is reused once all notified workers have read it, and
no message to another host refers to it.
"""

import weakref
from typing import NamedTuple

import numpy as np

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.shared_segment import Segment, SegmentError

_LEAST_BYTES = 2**20
_PAGE = 4096


class Block(NamedTuple):
    """A piece of one of the service's segments, which begins at byte `offset`.

    A block and its parts share one list of `loans`, the views that `lend` has returned.
    """

    segment: int
    offset: int
    data: np.ndarray
    loans: list[weakref.ref]

    def part(self, start: int, nbytes: int) -> Block:
        return self._replace(offset=self.offset + start, data=self.data[start : start + nbytes])

    def lend(self) -> memoryview:
        """Returns the bytes for a message. The loan lasts while any view of them exists."""
        view = self.data.view()
        self.loans.append(weakref.ref(view))
        return view.data

    @property
    def is_lent(self) -> bool:
        return any(loan() is not None for loan in self.loans)


class ResultMemory(JobPart):
    """The service's own segments, in blocks for all results of an exchange."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(segment_answer=self._on_segment_answer)
        # Blocks are reused only at the same size, so varying sizes need a memory limit.
        self._most_bytes = shard.worker_bytes
        self.segments: list[Segment] = []
        # Bytes allocated from the last segment.
        self._used = 0
        # Free blocks by size.
        self._free: dict[int, list[Block]] = {}

    def take(self, nbytes: int) -> Block | None:
        """Allocates a shared-memory block for results; returns `None` if memory is exhausted.

        The results are then sent in messages. A later call may reuse a freed block.
        """
        if self._free.get(nbytes):
            return self._free[nbytes].pop()
        size = -(-nbytes // _PAGE) * _PAGE
        if not self.segments or self._used + size > self.segments[-1].offer.size:
            if size > self._most_bytes:
                return None
            try:
                # Use few, large segments: results are sent in messages until workers open one.
                segment = Segment.create(max(size, _LEAST_BYTES), len(self.segments))
            except SegmentError as e:
                self._log(f"{e}; results are sent over gRPC")
                # Retry only for a smaller size.
                self._most_bytes = size - 1
                return None
            self._most_bytes -= segment.offer.size
            self.segments.append(segment)
            self._used = 0
            for worker in self._streams:
                self.offer(worker, segment)
        start, self._used = self._used, self._used + size
        data = self.segments[-1].data[start : start + nbytes]
        return Block(len(self.segments) - 1, start, data, [])

    def give_back(self, block: Block) -> None:
        block.loans.clear()
        self._free.setdefault(block.data.nbytes, []).append(block)

    def close(self) -> None:
        """Releases all shared-memory segments; those that workers have opened stay valid."""
        for segment in self.segments:
            segment.close()
        self._free.clear()

    def offer(self, worker: int, *segments: Segment) -> None:
        """Invites a worker to map shared-memory `segments`, if it shares the service's memory."""
        for segment in segments if self._streams[worker].opened is not None else ():
            self._streams.tell(worker, pb.ToWorker(segment=segment.offer))

    def _on_segment_answer(self, worker: int, message: pb.SegmentAnswer, *_: object) -> None:
        opened = self._streams[worker].opened
        if opened is None or message.id >= len(self.segments):
            raise invalid(
                "Expected an acknowledgment of a shared-memory segment that the aggregator "
                f"offered. Received: segment {message.id} from worker {worker}."
            )
        if message.error:
            self._log(
                f"worker {worker} receives over gRPC instead of shared memory: {message.error}"
            )
        else:
            opened.add(message.id)
