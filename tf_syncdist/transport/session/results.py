"""Results that have come to a worker: where they stay, and for how long it keeps them."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.errors import ServiceError
from tf_syncdist.propagation.slices import ITEM_BYTES, ExchangePlan, Slice, whole_tensors
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Buffers, SliceMessage
from tf_syncdist.transport.wire import messages, packing
from tf_syncdist.transport.wire.shared_segment import Segment

# To copy less takes hardly longer than to find out whether that memory was changed.
_LEAST_BYTES = 2**22


class Received(NamedTuple):
    """The result of a slice, as it has come.

    Args:
        payload: Its values; a list if they were written where they belong.
        segment: The shard's memory in which they lie, if they do.
    """

    message: pb.Result
    payload: memoryview | Buffers
    segment: Segment | None = None


class Exchange:
    """An exchange of a run that this worker has not finished.

    Attributes:
        come: By shard and slice, the results that have come and are not taken yet.
        awaited: Those without which nobody is to wake up.
    """

    def __init__(self) -> None:
        self.come: dict[tuple[int, int], Received] = {}
        self.awaited: set[tuple[int, int]] = set()
        self._expected: tuple[Sequence[Slice], list[np.ndarray]] = ((), [])

    def expect(self, plan: ExchangePlan, arrays: Sequence[np.ndarray]) -> None:
        """Takes note of the contiguous tensors that results are to fill as soon as they come."""
        self._expected = (plan.slices, [array.reshape(-1) for array in arrays])

    def destination(self, shard: int, result: pb.Result, nbytes: int) -> Buffers | None:
        """Returns where so many bytes of a result belong, piece by piece, if that is known."""
        parts, flat = self._expected
        for part in () if result.row_elements else parts:
            if (part.shard, part.index) == (shard, result.slice) and part.nbytes == nbytes:
                return [piece.data for piece in packing.buffers_of(part, flat)]
        return None


class LastRuns:
    """The last runs as far as one shard is concerned, for a service that is started again.

    Attributes:
        over: What the shard has said of runs that are over.
        results: By run, and then by exchange and slice, those of the run in progress and the last.
        offered: What was sent to it in the run in progress.
    """

    def __init__(self) -> None:
        self.over: dict[int, pb.RunOver] = {}
        self.results: dict[int, dict[tuple[int, int], Received]] = {}
        self.offered: list[SliceMessage] = []

    def forget(self, run: int) -> None:
        """Forgets the runs before one, but for the results of the last."""
        self.offered.clear()
        self.over = {r: over for r, over in self.over.items() if r >= run}
        self.results = {r: found for r, found in self.results.items() if r >= run - 1}

    def keep(self, received: Received, members: frozenset[int]) -> None:
        """Keeps a result that has come from the shard."""
        message = received.message
        self.results.setdefault(message.run, {})[message.exchange, message.slice] = received
        if members.issubset(message.contributors):
            # All have done the last run, so nobody can miss its results any more.
            self.results = {r: found for r, found in self.results.items() if r >= message.run}

    def has_all(self, over: pb.RunOver) -> bool:
        results = self.results.get(over.run, {})
        counts = {exchange: one.message.num_slices for (exchange, _), one in results.items()}
        return len(counts) == over.exchanges and sum(counts.values()) == len(results)

    def add_to_snapshot(
        self,
        snapshot: pb.WorkerSnapshot,
        done: Mapping[int, pb.RunFinished],
        has_part: Callable[[int], bool],
    ) -> None:
        """Adds the runs of which all is here: nothing, unless the shard `has_part` in one."""
        for run in sorted({*self.results, *done}):
            end = done.get(run, pb.RunFinished(outcome=pb.MISSED))
            results = self.results.get(run, {})
            is_done = run < snapshot.run
            is_forgotten = end.exchanges and not results and has_part(run)
            if is_done and (end.outcome == pb.MISSED or is_forgotten):
                continue
            held = snapshot.held.add(run=run, done=is_done, exchanges=end.exchanges)
            for exchange, part in results:
                held.slices.add(exchange=exchange, slice=part)

    def find(self, wanted: pb.WantResult) -> bytes | None:
        """Returns the message with a result that others miss, if it is here."""
        found = self.results.get(wanted.run, {}).get((wanted.exchange, wanted.slice))
        if found is None:
            return None
        result = pb.Result()
        result.CopyFrom(found.message)
        result.ClearField("location")
        buffers = [found.payload] if isinstance(found.payload, memoryview) else found.payload
        return messages.encode(pb.ToAggregator(stored_result=result), *buffers)


def copy_result(
    part: Slice, received: Received, flat: Sequence[np.ndarray], but: Collection[int] = ()
) -> None:
    """Writes a slice into flat tensors, but for some of them."""
    message, payload, _ = received
    if not isinstance(payload, memoryview):
        return  # It was written there when it came.
    if not payload:
        for tensor, start, stop in part.spans:
            flat[tensor][start:stop] = 0
    elif message.row_elements:
        packing.scatter(part, payload, flat)
    elif len(payload) == part.nbytes:
        packing.copy_out(part, payload, flat, but)
    else:
        raise ServiceError(
            f"Expected {part.nbytes} bytes for slice {part.index} of an exchange. Received: "
            f"{len(payload)}. Every worker must run the same program with the same versions."
        )


def results_in_place(
    plan: ExchangePlan, lying: Sequence[tuple[Slice, Received]]
) -> dict[int, np.ndarray]:
    """Returns the tensors that can be used where the service has written them, by their numbers.

    To copy a large one out of shared memory would take a third of the time of the exchange. So
    tensors that lie there in one piece are handed to TensorFlow as they are. For how long they stay
    is in docs/architecture.md ("Connections and copies"). Whatever uses one refers to its `base`.
    """
    tensors: dict[int, np.ndarray] = {}
    whole = whole_tensors(plan) if sum(plan.nbytes) >= _LEAST_BYTES else {}
    for shard in {owner for owner, _ in whole.values()}:
        # Where the shard's part of the result begins, if all of it lies together.
        starts = [
            (received.segment, received.message.location.offset - part.offset)
            for part, received in lying
            if part.shard == shard and len(received.payload) == part.nbytes
        ]
        count = sum(part.shard == shard and not part.row_elements for part in plan.slices)
        if len(starts) < count or len({*starts}) > 1:
            continue
        segment, start = starts[0]
        if segment is None or segment.own is None or start < 0:
            continue
        nbytes = plan.nbytes[shard]
        segment.own.renew(start, nbytes)
        # NumPy lets views refer to what is no view itself.
        buffer = np.frombuffer(segment.own.data[start : start + nbytes].data, np.uint8)
        for tensor, (owner, offset) in whole.items():
            if owner == shard:
                spec = plan.specs[tensor]
                found = buffer[offset : offset + spec.elements * ITEM_BYTES[spec.dtype]]
                tensors[tensor] = found.view(spec.dtype).reshape(spec.shape)
    return tensors
