"""A worker's side of the collectives outside rounds: barrier, broadcast, all-gather and reduce.

Each is one exchange with the coordinator: the worker sends its part, in chunks, and gets the same
result as every other worker. A result may lack the part of a late worker, but never half of a part.
"""

import collections
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.errors import ServiceError
from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives import chunks, value_trees
from tf_syncdist.transport.collectives.description import Collective, Key, Yields
from tf_syncdist.transport.collectives.reductions import PackedTerms, Term
from tf_syncdist.transport.collectives.result_store import ResultStore, StoredResult
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink

# Follows an oversized result, which all processes can drop once its workers have received it.
_RECEIPT = Collective("receipt", pb.WAIT_FOR_ALL, Yields.FIRST)
# How many oversized results a late worker keeps until it gets to their collectives.
_MAX_UNREAD = 2


class Reduced(NamedTuple):
    """The result of `reduce`.

    Attributes:
        values: The result of each term.
        weight: The sum of the workers' weights.
        workers: The workers that have contributed, in ascending order.
        source: The worker whose values `Combination.ONE` has copied.
    """

    values: list[Any]
    weight: float
    workers: list[int]
    source: int


class Gathered(NamedTuple):
    """The result of `all_gather`.

    Attributes:
        values: The value of each worker that has contributed, in ascending order of workers.
        totals: The result of each term; `None` if no worker has contributed any.
        skipped: The live workers that have continued without contributing.
    """

    values: dict[int, Any]
    totals: list[Any] | None
    skipped: list[int]


class Collectives(SessionPart):
    """Runs one collective at a time. Values are trees, and the arrays in results are read-only.

    Every method raises `WaitTimeoutError` if no data arrives before the deadline.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(collective_result=self._on_result)
        self._assembler = chunks.ChunkAssembler()
        self._results = ResultStore()
        self._unread: collections.deque[StoredResult] = collections.deque(maxlen=_MAX_UNREAD)
        # The results that a thread waits for. The store might drop them before it wakes up.
        self._awaited: dict[Key, StoredResult | None] = {}

    def barrier(self, collective: Collective) -> list[int]:
        """Waits for the other workers; returns those that have arrived."""
        part = collective.header()
        part.has_data = True
        return list(self._run(collective, part, []).header.workers)

    def broadcast(self, collective: Collective, value: Any) -> Any:
        """Returns the value of the lowest worker whose value is not `None`; else `None`."""
        part = collective.header()
        part.has_data = value is not None
        result = self._run(collective, part, value_trees.to_buffers(value))
        (common,) = _values_in(result).values()
        return common

    def reduce(
        self,
        collective: Collective,
        terms: Sequence[Term],
        weight: float = 1.0,
        layout: Sequence[object] = (),
    ) -> Reduced:
        """Reduces each term by its own rule. Numbers are reduced as float64.

        Args:
            collective: Names the call, and says whom it waits for.
            terms: This worker's values.
            weight: This worker's weight in means. With 0, it counts as having no data.
            layout: Describes the terms. The aggregator rejects a worker whose description differs.
        """
        part, packed = collective.header(), PackedTerms(terms, weight)
        part.has_data, part.layout = bool(weight), stable_hash(layout)
        payload = _add_numbers(part, packed) + value_trees.to_buffers(packed.copies)
        result = self._run(collective, part, payload)
        ((source, copies),) = _values_in(result).items()
        values, total_weight = packed.unpack(_numbers_in(result, packed), copies)
        return Reduced(values, total_weight, list(result.header.workers), source)

    def all_gather(
        self, collective: Collective, value: Any, terms: Sequence[Term] = (), has_data: bool = True
    ) -> Gathered:
        """Returns the values of all workers.

        Args:
            collective: Names the call, and says whom it waits for.
            value: This worker's value.
            terms: Sums, maxima and minima to reduce in the same exchange.
            has_data: If false, `terms` only give the shapes of the results.
        """
        part, packed = collective.header(), PackedTerms(terms, 1.0)
        part.has_data, part.gathers = has_data, True
        payload = _add_numbers(part, packed) if terms and has_data else []
        result = self._run(collective, part, payload + value_trees.to_buffers(value))
        totals = None
        if terms and result.header.numbers:
            totals, _ = packed.unpack(_numbers_in(result, packed), ())
        return Gathered(_values_in(result), totals, list(result.header.skipped))

    def has_result(self, collective: Collective) -> bool:
        """Returns whether a collective would return at once."""
        with self._changed:
            return self._find(collective.key) is not None

    def pinned_values(self, collective: Collective) -> list[Any]:
        """Returns what the job's state keeps of the broadcasts with one name, the oldest first."""
        with self._changed:
            pinned = self._link.job_state.message.pinned_results
            found = [one for one in pinned if one.header.key.name == collective.name]
        results = (StoredResult(one.header, [memoryview(one.payload)]) for one in found)
        return [value for result in results for value in _values_in(result).values()]

    def _run(
        self, collective: Collective, part: pb.CollectivePart, payload: list[memoryview]
    ) -> StoredResult:
        frames = chunks.frames(pb.ToAggregator(collective_part=part), payload)
        key, link = collective.key, self._link
        place = "" if collective.step is None else f" after step {collective.step}"

        def has_arrived() -> bool:
            self._awaited[key] = self._awaited.get(key) or self._find(key)
            return self._awaited[key] is not None

        with self._changed:
            try:
                if not has_arrived():
                    link.say_frames("collective", frames)
                    link.wait(
                        has_arrived,
                        f"the other workers in the collective {collective.name!r}{place}",
                        gives_state=lambda: True,
                        progress=lambda: self._assembler.received_bytes,
                        timeout_seconds=collective.timeout_seconds,
                    )
            finally:
                result = self._awaited.pop(key, None)
                link.said.pop("collective", None)
            self._keep_unread(lambda unread: unread is not result)
        assert result is not None
        if result.is_oversized and self.config.worker in result.header.workers:
            receipt = _RECEIPT.at(collective.step, stable_hash(key))
            self.barrier(dataclasses.replace(receipt, among=list(result.header.workers)))
        return result

    def _find(self, key: Key) -> StoredResult | None:
        if (pinned := self._link.job_state.pinned_result(key)) is not None:
            return StoredResult(pinned.header, [memoryview(pinned.payload)])
        unread = (result for result in self._unread if result.key == key)
        return self._results.get(key) or next(unread, None)

    def _keep_unread(self, is_needed: Callable[[StoredResult], bool]) -> None:
        self._unread = collections.deque(filter(is_needed, self._unread), _MAX_UNREAD)

    def _on_result(self, shard: ShardLink, header: pb.CollectiveResult, data: memoryview) -> bool:
        payload = self._assembler.add(header.chunk, data)
        if payload is None:
            return False
        result, step = StoredResult(header, [payload]), self._link.exchanges.finished
        self._results.forget_before(step)
        self._results.add(result)
        self._keep_unread(lambda unread: unread.header.step >= step)
        if result.key in self._awaited:
            self._awaited[result.key] = result
        elif result.is_oversized:
            self._unread.append(result)
        return True

    def add_to_snapshot(self, shard: ShardLink, snapshot: pb.WorkerSnapshot) -> None:
        if shard.is_first:
            snapshot.stored_collectives = sum(1 for _ in self._results)

    def give_stored(self, shard: ShardLink) -> None:
        for header, buffers in self._results if shard.is_first else ():
            for frame in chunks.frames(pb.ToAggregator(stored_collective=header), buffers):
                shard.connection.send(frame)


def _add_numbers(part: pb.CollectivePart, packed: PackedTerms) -> list[memoryview]:
    """Declares the numbers of `packed` in a part's header, and returns them as its payload."""
    part.sums = sum(array.size for array in packed.sums)
    part.maxima = sum(array.size for array in packed.maxima)
    return packed.buffers()


def _numbers_in(result: StoredResult, own: PackedTerms) -> np.ndarray:
    header, (payload,) = result
    count = sum(array.size for array in (*own.sums, *own.maxima))
    if header.numbers != count:
        raise ServiceError(
            f"The other workers reduced {header.numbers} values in the collective "
            f"{header.key.name!r}, but this worker has {count}. Build the same model and compile "
            "the same metrics on every worker."
        )
    return np.frombuffer(payload, "<f8", count)


def _values_in(result: StoredResult) -> dict[int, Any]:
    header, (payload,) = result
    values, start = {}, 8 * header.numbers
    for worker, size in zip(header.sources, header.value_bytes, strict=True):
        values[worker] = value_trees.from_buffer(payload[start : start + size])
        start += size
    return values
