"""Stores the all-reduce results that a worker receives, and writes them into tensors."""

import collections
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.errors import ServiceError
from tf_syncdist.propagation import rows
from tf_syncdist.propagation.slices import ITEM_BYTES, ExchangePlan, Slice, whole_tensors
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Buffers, SliceMessage
from tf_syncdist.transport.wire import messages, packing
from tf_syncdist.transport.wire.shared_segment import Segment

# Minimum size for zero-copy results. Copying less is about as fast as checking whether the memory
# was modified.
_LEAST_BYTES = 2**22

# More than the completed steps of a snapshot, plus the steps whose results arrive ahead of time.
_REMEMBERED_STEPS = 32

# Receives the result for one tensor: a contiguous array, or a collector if the tensor is sparse.
Output = np.ndarray | rows.RowCollector


class Received(NamedTuple):
    """The received result of one slice.

    Args:
        payload: The values; a list of buffers if they were received directly into the tensors.
        segment: The shard's shared-memory segment that holds the values, if any.
    """

    message: pb.Result
    payload: memoryview | Buffers
    segment: Segment | None = None


class Exchange:
    """An all-reduce in a step that this worker has not finished.

    Attributes:
        come: Received results that have not been consumed, by shard and slice.
        awaited: The results that must arrive before the waiting thread is woken.
        incomplete: The consumed slices that lack a worker's share, each with its header.
    """

    def __init__(self) -> None:
        self.come: dict[tuple[int, int], Received] = {}
        self.awaited: set[tuple[int, int]] = set()
        self.incomplete: list[tuple[Slice, pb.Result]] = []
        self._expected: tuple[Sequence[Slice], list[np.ndarray]] = ((), [])

    def expect(self, plan: ExchangePlan, arrays: Sequence[Output]) -> None:
        """Registers the contiguous output tensors into which results are received directly."""
        self._expected = (plan.slices, flattened(arrays))

    def destination(self, shard: int, result: pb.Result, nbytes: int) -> Buffers | None:
        """Returns the output buffers to receive a result into, or `None` if none match it."""
        parts, flat = self._expected
        for part in parts:
            if part.row_elements:
                continue
            if (part.shard, part.index) == (shard, result.slice) and part.nbytes == nbytes:
                return [piece.data for piece in packing.buffers_of(part, flat)]
        return None


class LastSteps:
    """A worker's record of one shard's latest steps, from which a restarted service recovers.

    Attributes:
        over: The shard's `StepOver` message for each completed step.
        results: Results of the current and the previous step, by step, then all-reduce and slice.
        offered: The slices sent to the shard in the current step.
    """

    def __init__(self) -> None:
        self.over: dict[int, pb.StepOver] = {}
        self.results: dict[int, dict[tuple[int, int], Received]] = {}
        self.offered: list[SliceMessage] = []
        # A shard has no slice in a step if it is excluded, or if the gradients are small.
        self._steps_with_slices: collections.deque[int] = collections.deque(
            maxlen=_REMEMBERED_STEPS
        )

    def forget(self, step: int) -> None:
        """Drops the records of steps before `step`, except for the previous step's results."""
        self.offered.clear()
        self.over = {r: over for r, over in self.over.items() if r >= step}
        self.results = {r: found for r, found in self.results.items() if r >= step - 1}

    def keep(self, received: Received, members: frozenset[int]) -> None:
        """Stores a received result, in case the shard needs it for recovery."""
        message = received.message
        if message.step not in self.results:
            self._steps_with_slices.append(message.step)
        self.results.setdefault(message.step, {})[message.all_reduce, message.slice] = received
        if members.issubset(message.contributors):
            # All members have completed the previous step, so none can need its results.
            self.results = {r: found for r, found in self.results.items() if r >= message.step}

    def contributors(self, step: int) -> Sequence[int]:
        """Returns the workers in a step's first slice, which are the same for all receivers."""
        first = self.results.get(step, {}).get((0, 0))
        return first.message.contributors if first else ()

    def has_all(self, over: pb.StepOver) -> bool:
        results = self.results.get(over.step, {})
        counts = {all_reduce: one.message.num_slices for (all_reduce, _), one in results.items()}
        return len(counts) == over.all_reduces and sum(counts.values()) == len(results)

    def add_to_snapshot(
        self, snapshot: pb.WorkerSnapshot, done: Mapping[int, pb.StepFinished]
    ) -> None:
        """Lists in a recovery snapshot the steps and results that this worker holds.

        Completed steps that the worker missed, or whose results it has dropped, are omitted.
        """
        for step in sorted({*self.results, *done}):
            end = done.get(step, pb.StepFinished(outcome=pb.MISSED))
            results = self.results.get(step, {})
            is_done = step < snapshot.step
            is_forgotten = not results and step in self._steps_with_slices
            if is_done and (end.outcome == pb.MISSED or is_forgotten):
                continue
            held = snapshot.held.add(step=step, done=is_done, all_reduces=end.all_reduces)
            for all_reduce, part in results:
                held.slices.add(all_reduce=all_reduce, slice=part)

    def find(self, wanted: pb.WantResult) -> bytes | None:
        """Returns the encoded result that a recovering service requests; `None` if not stored."""
        found = self.results.get(wanted.step, {}).get((wanted.all_reduce, wanted.slice))
        if found is None:
            return None
        result = pb.Result()
        result.CopyFrom(found.message)
        result.ClearField("location")
        buffers = [found.payload] if isinstance(found.payload, memoryview) else found.payload
        return messages.encode(pb.ToAggregator(stored_result=result), *buffers)


def flattened(outputs: Sequence[Output]) -> list[Any]:
    """Returns one-dimensional views of the dense outputs, and the sparse ones unchanged."""
    return [output.reshape(-1) if isinstance(output, np.ndarray) else output for output in outputs]


def copy_results(
    results: Iterable[tuple[Slice, Received]], flat: Sequence[Any], but: Collection[int] = ()
) -> None:
    """Copies results into the flat output tensors, except those indexed in `but`."""
    copies: list[packing.Copy] = []
    for part, (message, payload, _) in results:
        if not isinstance(payload, memoryview):
            continue  # The result was received directly into the tensors.
        if not message.row_elements and len(payload) not in (0, part.nbytes):
            raise ServiceError(
                f"Expected {part.nbytes} bytes for slice {part.index} of an all-reduce. Received: "
                f"{len(payload)}. Every worker must run the same program with the same versions."
            )
        if part.row_elements:
            _collect_rows(part, message, payload, flat[part.spans[0].tensor])
        elif payload:
            copies += packing.copies_out(part, payload, flat, but)
        else:
            for tensor, start, stop in part.spans:
                flat[tensor][start:stop] = 0
    if copies:
        packing.copy(copies)


def _collect_rows(
    part: Slice, message: pb.Result, payload: memoryview, table: rows.RowCollector
) -> None:
    data = np.frombuffer(payload, np.uint8)
    if message.row_elements:
        num_rows = part.elements // part.row_elements
        found = rows.unpack(data, table.dtype, part.row_elements, num_rows)
    else:
        # The aggregator sends the whole slice if that is smaller, and nothing if all of it is zero.
        values = data.view(table.dtype).reshape(-1, part.row_elements)
        found = rows.Rows(np.arange(len(values)), values)
    table.put(part.spans[0].start // part.row_elements, found)


def results_in_place(
    plan: ExchangePlan, lying: Sequence[tuple[Slice, Received]]
) -> dict[int, np.ndarray]:
    """Returns zero-copy views of result tensors in the aggregator's shared memory, by tensor index.

    Copying a large tensor out of shared memory would take a third of the all-reduce time, so
    contiguous tensors are passed to TensorFlow in place. docs/architecture.md describes how long
    they stay valid. Every user of such a tensor holds a reference to its `base`.
    """
    tensors: dict[int, np.ndarray] = {}
    whole = whole_tensors(plan) if sum(plan.nbytes) >= _LEAST_BYTES else {}
    for shard in {owner for owner, _ in whole.values()}:
        # The start of the shard's result according to each slice; all agree if it is contiguous.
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
        # NumPy sets a view's `base` to the first array that is not itself a view.
        buffer = np.frombuffer(segment.own.data[start : start + nbytes].data, np.uint8)
        for tensor, (owner, offset) in whole.items():
            if owner == shard:
                spec = plan.specs[tensor]
                found = buffer[offset : offset + spec.elements * ITEM_BYTES[spec.dtype]]
                tensors[tensor] = found.view(spec.dtype).reshape(spec.shape)
    return tensors
