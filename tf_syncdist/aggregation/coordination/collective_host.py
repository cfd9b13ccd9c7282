"""The aggregator's side of the collectives outside rounds.

It knows nothing about their callers: each part states whom to wait for (`waiting_rules.py`), how to
combine the payloads (`combined_parts.py`), and whether the job state keeps the result.
"""

import collections
from collections.abc import Collection, Iterable
from typing import NamedTuple

from tf_syncdist.aggregation.coordination.combined_parts import CombinedParts, check_layout
from tf_syncdist.aggregation.coordination.waiting_rules import (
    Arrivals,
    JobProgress,
    break_deadlock,
)
from tf_syncdist.aggregation.rounds.round_events import RoundError
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.cutoff import SliceView
from tf_syncdist.cutoff.planning import Decision
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives import chunks
from tf_syncdist.transport.collectives.description import Key, key_of
from tf_syncdist.transport.collectives.result_store import ResultStore, StoredResult

# A worker waits in one collective, but may have left others after a timeout or a failed `fit`.
_MAX_OPEN = 4
_MAX_KEY_BYTES = 256
# The job state must fit into the header of a frame.
_MAX_PINNED_BYTES = 3 * 2**20
# How far the step after a failed `fit` can lie beyond the furthest one that the aggregator knows.
_MAX_SKIPPED_STEPS = 2


class _Open(NamedTuple):
    arrivals: Arrivals
    parts: CombinedParts
    pinned: int


class CollectiveHost(JobPart):
    """Collects the workers' parts, closes each collective by its rule, and sends the result."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(collective_part=self._on_part)
        self._open: dict[Key, _Open] = {}
        self._results = ResultStore()
        self._uploads: dict[int, chunks.ChunkAssembler] = collections.defaultdict(
            lambda: chunks.ChunkAssembler(shard.worker_bytes)
        )

    @property
    def has_open(self) -> bool:
        return bool(self._open)

    @property
    def waiting_workers(self) -> set[int]:
        return {worker for one in self._open.values() for worker in one.arrivals.waiting}

    def has_closed(self, key: pb.CollectiveKey) -> bool:
        return self._results.get(key_of(key)) is not None

    def drop_upload(self, worker: int) -> None:
        """Frees the incomplete part of a worker whose stream has ended."""
        self._uploads.pop(worker, None)

    def _on_part(self, worker: int, part: pb.CollectivePart, data: memoryview) -> None:
        key, payload = key_of(part.key), self._uploads[worker].add(part.chunk, data)
        for one in self._open.values():
            one.arrivals.waiting.discard(worker)
        if payload is None or self._quorum.state.pinned_result(key) is not None:
            return
        self._check(worker, part)
        if (result := self._results.get(key)) is not None:
            check_layout(result.header, worker, part)
            _send(result, [self._streams[worker]])
            return
        if key not in self._open:
            self._check_pending(worker, key)
            self._open[key] = _Open(Arrivals(part.rule), CombinedParts(part), part.pinned)
        arrivals, parts, _ = self._open[key]
        arrivals.waiting.add(worker)
        if worker in arrivals.arrived:
            return
        parts.add(worker, part, payload)
        arrivals.arrived.add(worker)
        if part.HasField("step"):
            arrivals.step = max(arrivals.step or 0, part.step)
        if part.has_data and arrivals.first_data_at is None:
            arrivals.first_data_at, arrivals.rule = self._clock(), part.rule

    def _check(self, worker: int, part: pb.CollectivePart) -> None:
        begun = self._rounds.begun(worker)
        if worker not in self._roster.has_state & self._roster.needed:
            # A late worker skips completed and failed `fit` calls before it has a training state.
            begun = max(begun, self._rounds.furthest + self._hello.steps_ahead + _MAX_SKIPPED_STEPS)
        numbers, size = part.sums + part.maxima, part.chunk.total_bytes
        has_key = part.key.name and part.key.ByteSize() <= _MAX_KEY_BYTES
        if not has_key or part.step > begun or 8 * numbers > size:
            raise RoundError(
                "Invalid part of a collective. Expected a short name, 8 bytes for each number, and "
                f"a step of at most {begun}, the number of steps that the worker has started. "
                f"Received: name={part.key.name[:80]!r}, {size} bytes for {numbers} number(s), "
                f"step={part.step}, from worker {worker}."
            )

    def _check_pending(self, worker: int, key: Key) -> None:
        pending = [other for other, one in self._open.items() if worker in one.arrivals.arrived]
        if len(pending) >= _MAX_OPEN:
            raise RoundError(
                f"A worker can have at most {_MAX_OPEN} collectives pending. Received: {key} from "
                f"worker {worker}, which is also in {pending}."
            )

    def close_ready(self, in_first_step: Collection[int] = ()) -> None:
        """Closes all collectives whose rules allow it. The caller must call it after each event.

        Args:
            in_first_step: See `break_deadlock`.
        """
        roster, rounds = self._roster, self._rounds
        is_over = self._quorum.state.job_over is not None
        is_paused = len(roster.counted) < self._hello.min_workers and not is_over
        live, now = roster.counted, self._clock()
        job = JobProgress(now, live, roster.needed, rounds.begun, self._cutoff, is_paused, is_over)
        while True:
            for key, (arrivals, _, _) in list(self._open.items()):
                arrivals.is_superseded = arrivals.rule.is_ordered and self._has_later(key)
                decision = arrivals.decide(job)
                if decision.close:
                    self._close(key, arrivals.skipped(job))
                elif decision.wait_until is not None:
                    rounds.wake_at = min(rounds.wake_at, decision.wait_until)
            by_index = sorted(self._open, key=lambda key: key[::-1])
            if not break_deadlock([self._open[k].arrivals for k in by_index], job, in_first_step):
                return

    def _cutoff(self, opened_at: float, arrived: int, awaited: set[int]) -> Decision:
        rounds = self._rounds
        now, plan = self._clock(), rounds.last_plan
        view = SliceView(now, opened_at, arrived, arrived + len(awaited), rounds.num_workers, plan)
        # A round's time limit says nothing about callbacks, but a stalled worker has exceeded it.
        return rounds.cutoff.decide(view._replace(stalled=len(awaited & rounds.stalled)))

    def _has_later(self, key: Key) -> bool:
        name, index = key
        pinned = (key_of(one.header.key) for one in self._quorum.state.message.pinned_results)
        return self._results.has_later(key) or any(n == name and i > index for n, i in pinned)

    def _close(self, key: Key, skipped: set[int]) -> None:
        arrivals, parts, pinned = self._open.pop(key)
        result = parts.result(skipped)
        self._results.add(result)
        # The result of a worker that is behind must not displace a later one.
        if pinned and not arrivals.is_superseded:
            self._pin(result, pinned)
        _send(result, self._streams.values())

    def _pin(self, result: StoredResult, count: int) -> None:
        """Adds a result to the job state, which keeps the last `count` ones of its name."""
        kept = list(self._quorum.state.message.pinned_results)
        namesakes = [one for one in kept if one.header.key.name == result.header.key.name]
        for one in namesakes[: max(0, len(namesakes) + 1 - count)]:
            kept.remove(one)
        if result.nbytes + sum(one.ByteSize() for one in kept) <= _MAX_PINNED_BYTES:
            pinned = pb.PinnedResult(header=result.header, payload=b"".join(result.buffers))
            self._quorum.write(pinned_results=[*kept, pinned])

    def restore(self, result: StoredResult) -> None:
        """Adopts a result that a worker has received from a previous aggregator."""
        if self._results.get(result.key) is None:
            # A worker that has missed the result may have opened the collective again.
            self._open.pop(result.key, None)
            self._results.add(result)
            _send(result, self._streams.values())


def _send(result: StoredResult, outboxes: Iterable[Outbox]) -> None:
    frames = chunks.frames(pb.ToWorker(collective_result=result.header), result.buffers)
    for outbox in outboxes:
        for frame in frames:
            outbox.put(frame)
