"""Slices on their way through the service: values are added, then the result is laid out.

Adding needs no lock of the job's: values of different slices are added at the same time.
"""

import math
import threading
import time
from collections.abc import Container
from typing import Any

import numpy as np

from tf_syncdist.aggregation.reduce import sums
from tf_syncdist.aggregation.reduce.shared_memory import Block
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.propagation import rows
from tf_syncdist.propagation.queue import Urgency
from tf_syncdist.propagation.rows import Rows
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.messages import Parts, Sent


class SliceSum:
    """The sum of one slice, of which a message of the first worker says what it is.

    Attributes:
        claims: How many contributions are accepted and not yet added. Guarded by the job's lock.
        added: The workers whose values have been added. Guarded by the job's lock.
        closed: Set when no more are accepted. Guarded by the job's lock.
        lineages: Those of its contributors, if they have named them. Guarded by the job's lock.
        lineage: The one of them that the result names.
        examples: With `lineages`, a copy of the latest count of examples.
        incarnations: In an elastic job, the process from which each worker's values have come.
        weights: The weights of the contributions that have one. Guarded by the job's lock.
        nbytes: Size of the values if all of them travel.
        row_elements: Size of a row, if workers may send some rows only; else 0.
        worker_shares: The relative sizes of the workers' parts of the batch, if they differ.
    """

    def __init__(self, message: pb.Contribution, service: int) -> None:
        self.claims, self._service = 0, service
        self.added: set[int] = set()
        self.closed: Closed | None = None
        self.lineages: dict[int, int] = {}
        self.lineage: int | None = None
        self.examples: pb.ExampleCount | None = None
        self.incarnations: dict[int, int] = {}
        self.weights: dict[int, float] = {}
        self.row_elements = message.row_elements
        self.worker_shares = message.worker_shares
        self._message = message
        self._opened_at = time.monotonic()
        self._sum_seconds = 0.0
        self._lock = threading.Lock()
        self._on_wire, self._summed = sums.DTYPES[message.dtype]
        self.nbytes = message.elements * self._on_wire.itemsize

    @property
    def urgency(self) -> Urgency:
        """When the result leaves, if results leave by urgency."""
        return Urgency(self.closed.key.run, self.closed.key.exchange, self._message.priority)

    def _term(self, worker: int, values: np.ndarray) -> sums.Term:
        dtype = self._message.dtype
        return sums.Term(values, dtype, self.weights.get(worker) if dtype == pb.FLOAT16 else None)

    def _scaling(self, replicas_to_aggregate: int) -> tuple[float, int]:
        """Returns the arguments of `sums.scale` that make up for missing parts of the batch."""
        contributors, shares = self.closed.contributors, self.worker_shares
        # A weight counts the worker's examples or tokens already.
        if shares and not self.weights:
            return sum(shares[worker] for worker in contributors), sum(shares)
        weight = sum(self.weights.get(worker, 1.0) for worker in contributors)
        return weight + self.closed.zeros, replicas_to_aggregate

    def _header(self, nbytes: int, **more: Any) -> pb.ToWorker:
        more.update(aggregator=self._service, lineage=self.lineage, sum_seconds=self._sum_seconds)
        more.update(incarnations=sum(self.incarnations.values()) % 2**64, examples=self.examples)
        result = told_of(self.closed, bytes=nbytes, priority=self._message.priority, **more)
        return pb.ToWorker(result=result)


class DenseSlice(SliceSum):
    """The sum of one slice, in the very memory from which it goes to the workers.

    Args:
        block: Shared memory for the result; `None` if all of it travels in messages.
        in_order: Whether values are added in the order of the workers.
    """

    def __init__(
        self, message: pb.Contribution, service: int, block: Block | None, in_order: bool
    ) -> None:
        super().__init__(message, service)
        self._in_order = in_order
        self._block = block
        self._data = np.empty(self.nbytes, np.uint8) if block is None else block.data
        self._result: sums.Term | None = sums.Term(self._data.view(self._on_wire), message.dtype)
        # The running sum. A narrowed slice allocates it only for a third contribution.
        self._total = None if self._result.is_narrowed else self._result
        # What is next to be added, in order. The first values are not copied.
        self._terms: list[sums.Term] = []
        # The values that wait for their turn.
        self._parts: dict[int, sums.Term] = {}
        self._messages: dict[bool, Sent] = {}

    def add(self, worker: int, values: np.ndarray | Rows, in_turn: bool = False) -> None:
        """Adds a worker's values.

        Args:
            values: Its values as they were sent, which must stay as they are until the result is
                published.
            in_turn: Whether no worker before this one has values yet to come.
        """
        if isinstance(values, Rows):
            values = rows.dense(values, self._message.elements // values.values.shape[1])
        with self._lock:
            self._parts[worker] = self._term(worker, values.reshape(-1))
            if in_turn or not self._in_order:
                self._take_parts(worker)
                self._add_terms()

    def finish(self, replicas_to_aggregate: int) -> None:
        """Makes the result of the sum, once all values are added."""
        self._take_parts()
        present, expected = self._scaling(replicas_to_aggregate)
        if self._message.unscaled_elements:
            if self._terms[-1] is not self._result:
                sums.add_terms(self._terms, self._result)
            sums.scale(self._result.values[: -self._message.unscaled_elements], present, expected)
        elif present != expected or self._terms[-1] is not self._result:
            sums.add_terms(self._terms, self._result, lambda s: sums.scale(s, present, expected))
        self._total = self._result = None
        self._terms.clear()
        self._sum_seconds = time.monotonic() - self._opened_at
        if self._block is None:
            self._messages[False] = Parts(self._header(self.nbytes), [self._data.data])
            # The message is kept for workers that are behind, and nothing besides.
            self._data = None

    def result(self, opened: Container[int]) -> Sent:
        """Returns the message with the result, one and the same for all receivers.

        Args:
            opened: The service's segments that the receiver can read.
        """
        in_memory = self._block is not None and self._block.segment in opened
        if in_memory not in self._messages:
            header = self._header(self.nbytes)
            if in_memory:
                header.result.location.segment = self._block.segment
                header.result.location.offset = self._block.offset
                self._messages[True] = messages.encode(header)
            else:
                self._messages[False] = Parts(header, [self._block.lend()])
        return self._messages[in_memory]

    def result_at(self, place: pb.LocalValues) -> bytes:
        """Returns the message for those that read the result in another worker's memory."""
        header = self._header(self.nbytes)
        header.result.memory.CopyFrom(place.memory)
        header.result.location.offset = place.offset
        return messages.encode(header)

    def _take_parts(self, last: float = math.inf) -> None:
        self._terms += [self._parts.pop(w) for w in sorted(self._parts) if w <= last]

    def _add_terms(self) -> None:
        # `finish` adds two narrowed terms in the cache, which saves writing and reading their sum.
        if len(self._terms) < (3 if self._result.is_narrowed else 2):
            return
        if self._total is None:
            size = self._message.elements * sums.VALUES.get(self._message.dtype, 1)
            self._total = sums.Term(np.empty(size, self._summed), pb.FLOAT32)
        sums.add_terms(self._terms, self._total)
        self._terms = [self._total]


class SparseSlice(SliceSum):
    """The sum of one slice of a table, of which most rows are zero; see `DenseSlice`."""

    def __init__(self, message: pb.Contribution, service: int) -> None:
        super().__init__(message, service)
        self._num_rows = message.elements // message.row_elements
        self._parts: dict[int, Rows] = {}
        self._result = b""

    def add(self, worker: int, values: np.ndarray | Rows, in_turn: bool = False) -> None:
        del in_turn
        if not isinstance(values, Rows):
            values = Rows(np.arange(self._num_rows), values.reshape(self._num_rows, -1))
        values = values._replace(values=self._term(worker, values.values).widened())
        with self._lock:
            self._parts[worker] = values

    def finish(self, replicas_to_aggregate: int) -> None:
        total = rows.add([self._parts.pop(w) for w in sorted(self._parts)], self._num_rows)
        is_whole = not isinstance(total, Rows)
        values = (total if is_whole else total.values).reshape(-1)
        sums.scale(values, *self._scaling(replicas_to_aggregate))
        if self._summed != self._on_wire:
            total_values, values = values, np.empty(values.size, self._on_wire)
            sums.narrow(total_values, self._message.dtype, values)
        buffers = [values.view(np.uint8)] if is_whole else rows.pack(Rows(total.indices, values))
        self._sum_seconds = time.monotonic() - self._opened_at
        row_elements = 0 if is_whole else self.row_elements
        header = self._header(sum(p.nbytes for p in buffers), row_elements=row_elements)
        self._result = messages.encode(header, *buffers)

    def result(self, opened: Container[int]) -> bytes:
        return self._result


class StoredSlice:
    """A result without a sum: zeros, or what a worker gives to a service that was started again."""

    def __init__(self, result: pb.Result, payload: memoryview) -> None:
        self._message = messages.encode(pb.ToWorker(result=result), payload)
        self.nbytes = result.elements * sums.DTYPES[result.dtype][0].itemsize
        self.urgency = Urgency(result.step, result.all_reduce, result.priority)

    def result(self, opened: Container[int]) -> bytes:
        return self._message


def told_of(closed: Closed, **more: Any) -> pb.Result:
    """Returns what workers are told of the result of a slice."""
    (run, exchange, part), spec = closed.key, closed.spec
    return pb.Result(
        step=run,
        all_reduce=exchange,
        slice=part,
        num_slices=spec.num_slices,
        contributors=closed.contributors,
        dtype=spec.dtype.upper(),
        elements=spec.elements,
        layout=spec.layout,
        absence=closed.absence,
        **more,
    )
