"""Sums of contributions on their way to the workers: who is sent which result when."""

import collections
import copy
import functools
import itertools
from collections.abc import Collection, Sequence
from typing import NamedTuple

from tf_syncdist.aggregation.reduce import sums
from tf_syncdist.aggregation.reduce.local_sums import LocalSums
from tf_syncdist.aggregation.reduce.shared_memory import Block, ResultMemory
from tf_syncdist.aggregation.reduce.slice_sums import DenseSlice, SparseSlice, StoredSlice, told_of
from tf_syncdist.aggregation.rounds.round_events import Closed, Progress, RoundError, SliceKey
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.control.delegates import has_delegates
from tf_syncdist.control.lineage import prevailing_lineage
from tf_syncdist.propagation.queue import IN_ORDER, Urgency
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES

# Results travel to a worker up to this many runs ahead of it, so that a replay finds the next
# result there already, while a worker that is stuck does not pile up the job's history.
WINDOW_RUNS = 4

_LAST = 2**32

# Slices begin at whole cache lines.
_ALIGNMENT = 64

# A contributor completes its step from the results alone. It gets a `StepOver` only if it has not
# reported that step this long after the first worker.
_OVERDUE_SECONDS = 1.0


class _Announcement(NamedTuple):
    """A `StepOver` that is withheld from the contributors of its step."""

    due_at: float
    step: int
    all_reduces: int
    streams: dict[int, Outbox]


class Delivery(JobPart):
    """Keeps sums and results, and sends results to every worker within its window.

    A slice goes through `claim`, `settle` for every claim, and `close`; when all of that has
    happened it is one of the `ready` ones, has to be finished, and is then to be published. Only
    adding and finishing happen without the job's lock.

    Attributes:
        ready: The slices that are to be finished and published.
    """

    def __init__(self, shard: Shard, memory: ResultMemory, local_sums: LocalSums) -> None:
        super().__init__(shard)
        self._memory, self._local_sums = memory, local_sums
        self._in_order, self._waits_for_all = self._hello.deterministic, shard.waits_for_all
        self._slots: dict[SliceKey, DenseSlice | SparseSlice] = {}
        self.ready: collections.deque[DenseSlice | SparseSlice] = collections.deque()
        # Those of each run of which any slice is closed.
        self._results: dict[int, list[DenseSlice | SparseSlice | StoredSlice]] = {}
        # Where the results of each run and exchange lie, until nobody can be reading them.
        self._blocks: dict[tuple[int, int], Block | None] = {}
        # The workers that read results where they are, and of which earlier runs they still use
        # some, as they have said. Who is away may come back to that.
        self._readers: dict[int, frozenset[int]] = {}
        self._withheld: collections.deque[_Announcement] = collections.deque()
        # With deferred updates, the coordinator commits a step by the replies to `StepOver`.
        has_sharded_cutoff = shard.has_other_shards and not shard.waits_for_all
        rounds = self._rounds
        self._may_withhold = rounds.follows or (has_sharded_cutoff and not rounds.steps_ahead)

    def check_rows(self, key: SliceKey, row_elements: int, worker: int) -> None:
        """Checks that workers agree about the rows of a slice, which the rounds do not look at."""
        slot = self._slots.get(key)
        if slot is not None and slot.row_elements not in (0, row_elements):
            raise RoundError(
                f"Expected rows of {slot.row_elements} elements in slice {key.slice} of step "
                f"{key.run}, as another worker sent. Received: rows of {row_elements} from worker "
                f"{worker}. Build the same model on every worker."
            )

    def check_shares(self, key: SliceKey, shares: Sequence[int], worker: int) -> None:
        """Checks that workers have divided the batch alike, or its parts would overlap."""
        slot, count = self._slots.get(key), self._hello.num_workers
        is_valid = not shares or (len(shares) == count and any(shares))
        differs = slot is not None and slot.worker_shares != shares
        if not is_valid or (differs and not self._rounds.may_disagree):
            raise RoundError(
                f"Expected the same {count} shares of the batch from all workers in step "
                f"{key.run}. Received: {shares[:count]} from worker {worker}. Restart that worker."
            )

    def shares_of(self, key: SliceKey) -> tuple[int, ...]:
        """Returns the shares with which workers have computed a slice, until `close` is called."""
        slot = self._slots.get(key)
        return () if slot is None else tuple(slot.worker_shares)

    def claim(
        self, worker: int, key: SliceKey, message: pb.Contribution
    ) -> DenseSlice | SparseSlice:
        """Returns where values are to be added that were accepted for a slice."""
        slot = self._slots.get(key)
        if slot is None:
            if message.row_elements:
                slot = SparseSlice(message, self.shard.aggregator_id)
            else:
                shares = any(outbox.opened is not None for outbox in self._streams.values())
                block = self._block(key, message) if shares else None
                slot = DenseSlice(message, self.shard.aggregator_id, block, self._in_order)
            self._slots[key] = slot
        slot.claims += 1
        if self._hello.elastic:
            for sender in (worker, *message.others):
                slot.incarnations[sender] = self._quorum.processes.get(sender, 0)
        if message.HasField("lineage"):
            slot.lineages[worker] = message.lineage
        if message.HasField("weight"):
            slot.weights[worker] = message.weight
        return slot

    def is_turn(self, worker: int, key: SliceKey) -> bool:
        """Returns whether all values of a slice have been added that come before a worker's."""
        slot = self._slots.get(key)
        added = slot.added if slot is not None else ()
        return all(w in added for w in self._rounds.expected(key) if w < worker)

    def settle(self, slot: DenseSlice | SparseSlice, worker: int) -> None:
        """Takes note that a worker's values have been added."""
        slot.claims -= 1
        slot.added.add(worker)
        if slot.closed is not None and not slot.claims:
            self.ready.append(slot)

    def close(self, closed: tuple[Closed, ...]) -> None:
        """Takes note that nothing more is accepted for slices."""
        for one in closed:
            slot = self._slots.pop(one.key, None)
            self._results.setdefault(one.key.run, [])
            if slot is None:
                # All workers keep their values back.
                self.publish(StoredSlice(told_of(one), memoryview(b"")))
                continue
            slot.closed = one
            if slot.lineages:
                # Who has another one asks for a state, which a worker that is gone cannot give.
                sources = {w: n for w, n in slot.lineages.items() if w in self._roster.has_state}
                slot.lineage = prevailing_lineage(sources)
                slot.examples = copy.copy(next(reversed(self._rounds.examples.counts), None))
            if not slot.claims:
                self.ready.append(slot)

    def publish(self, slot: DenseSlice | SparseSlice | StoredSlice) -> None:
        run = slot.urgency.run
        self._results.setdefault(run, []).append(slot)
        served: Collection[int] = ()
        if isinstance(slot, DenseSlice):
            served = self._local_sums.publish(slot.closed.key, slot)
        elif isinstance(slot, SparseSlice):
            self._rounds.set_sparse_size(slot.closed.key, len(slot.result(())))
        for worker in sorted(self._streams, key=self._delivery_order):
            outbox = self._streams[worker]
            if outbox.opened:
                self._readers.setdefault(worker, frozenset())
            if self._is_near(worker, run) and worker not in served:
                yields = outbox.is_own and self._waits_for_all and not self._in_order
                by_priority = outbox.has_credit and slot.urgency.priority < IN_ORDER
                if yields and not by_priority and slot.nbytes > SMALL_BYTES:
                    # Who is only being given a state does not hold anybody up.
                    awaited = self._streams.keys() & self._roster.awaited
                    others = [self._streams[w] for w in awaited]
                    outbox.wait_for(other for other in others if not other.is_own)
                outbox.put_result(slot.result(outbox.opened or ()), slot.urgency, slot.nbytes)

    def _delivery_order(self, worker: int) -> tuple[bool, int]:
        """Returns the sort key that decides in which order the workers are sent a result.

        Remote workers are first, so that local ones take no bandwidth from them. The local worker
        with the lowest index is last: it started the service, which inherited its cores. Once it
        wakes, it can preempt the service and delay all remaining results by a time slice.
        """
        outbox = self._streams[worker]
        return outbox.is_own, 0 if outbox.opened is None else -worker

    def clear(self) -> None:
        """Keeps no sums and results any more."""
        for kept in (self._slots, self.ready, self._results, self._blocks):
            kept.clear()

    def closed(self, run: int) -> bool:
        """Returns whether any slice of a run that is kept is closed."""
        return run in self._results

    def progress(self, worker: int, progress: Progress, reads: Collection[int] = ()) -> None:
        """Acts on a run that a worker has finished; it still reads results of the runs `reads`."""
        for over in progress.over:
            self._announce(*over)
        for run in progress.evicted:
            self._forget(run)
        position = self._rounds.position(worker)
        self._streams[worker].forget_postponed(position)
        self._take_reads(worker, reads)
        self._send_stored(worker, position + WINDOW_RUNS - 1)

    def leave(self, worker: int) -> None:
        """Takes note that a worker reads no results any more."""
        self._readers.pop(worker, None)
        self._reuse_memory()

    def catch_up(self, worker: int) -> None:
        """Sends everything in its window to a worker that has connected anew."""
        position = self._rounds.position(worker)
        # Also which are gone: it may have the results of some of them.
        for run in range(position, position + WINDOW_RUNS):
            self._send_stored(worker, run)
        beyond = max(position + WINDOW_RUNS, self._rounds.kept_from)
        for run in range(beyond, self._rounds.runs_announced):
            self._streams[worker].put(_run_over(run, self._rounds.exchanges[run]))

    def resumed(self, worker: int, reads: Collection[int] = ()) -> None:
        """Takes note that a worker goes on from a later run; see `progress`."""
        self._take_reads(worker, reads)
        self.catch_up(worker)

    def restore(self, run: int, result: pb.Result, payload: memoryview) -> None:
        self._results.setdefault(run, []).append(StoredSlice(result, payload))

    def _announce(self, run: int, exchanges: int) -> None:
        """Tells everybody that a run is over, and whose window has held it that all is sent."""
        sent = functools.partial(_run_over, run, exchanges, sent=True)
        # They finish the run by themselves, or come back and wait for this a moment.
        awaited = self._roster.awaited if self._waits_for_all else ()
        withheld = self._withhold(run, exchanges)
        for worker, outbox in self._streams.items():
            if self._rounds.position(worker) <= run and worker not in withheld:
                is_near = self._is_near(worker, run)
                if outbox.by_urgency or not is_near:
                    # Who is computing for it is to know before the results have come.
                    outbox.put(_run_over(run, exchanges))
                if is_near and worker in awaited and not outbox.by_urgency:
                    outbox.postpone(run, sent)
                elif is_near:
                    outbox.put_result(sent(), _behind(run), 0)

    def _withhold(self, step: int, all_reduces: int) -> Collection[int]:
        """Delays the announcement of the last round to its contributors; returns those."""
        contributors = self._rounds.last_contributors
        if not (self._may_withhold and all_reduces and has_delegates(contributors)):
            return ()
        streams = {
            worker: outbox
            for worker, outbox in self._streams.items()
            if worker in contributors and self._is_near(worker, step)
        }
        due_at = self._clock() + _OVERDUE_SECONDS
        self._withheld.append(_Announcement(due_at, step, all_reduces, streams))
        return streams

    def announce_overdue(self) -> None:
        """Announces completed rounds to the contributors that still have not reported them."""
        while self._withheld and self._withheld[0].due_at <= self._clock():
            _, step, all_reduces, streams = self._withheld.popleft()
            message = _run_over(step, all_reduces, sent=True)
            for worker, outbox in streams.items():
                # If the worker has reconnected, this outbox is closed and `catch_up` has done it.
                if self._rounds.position(worker) <= step:
                    outbox.put_result(message, _behind(step), 0)

    def _send_stored(self, worker: int, run: int) -> None:
        """Sends a run that has just come into a worker's window."""
        if run < self._rounds.kept_from:
            self._streams.tell(worker, pb.ToWorker(history_gone=pb.HistoryGone(step=run)))
            return
        outbox = self._streams[worker]
        for slot in self._results.get(run, ()):
            outbox.put_result(slot.result(outbox.opened or ()), slot.urgency, slot.nbytes)
        if run < self._rounds.runs_announced:
            over = _run_over(run, self._rounds.exchanges[run], sent=True)
            outbox.put_result(over, _behind(run), 0)

    def _is_near(self, worker: int, run: int) -> bool:
        return run < self._rounds.position(worker) + WINDOW_RUNS

    def _block(self, key: SliceKey, message: pb.Contribution) -> Block | None:
        """Returns where a result has its place in shared memory, if it has one."""
        exchange, start = (key.run, key.exchange), message.offset
        if exchange not in self._blocks and message.buffer_bytes:
            self._blocks[exchange] = self._memory.take(message.buffer_bytes)
        whole = self._blocks.get(exchange)
        # A table has none, also if all of its rows have come.
        if whole is None or whole.data.nbytes != message.buffer_bytes or start % _ALIGNMENT:
            return None
        nbytes = message.elements * sums.DTYPES[message.dtype][0].itemsize
        return whole.part(start, nbytes) if start + nbytes <= whole.data.nbytes else None

    def _forget(self, run: int) -> None:
        for key in [key for key in self._slots if key.run == run]:
            del self._slots[key]
        self._local_sums.forget(run)
        self._results.pop(run, None)

    def _take_reads(self, worker: int, runs: Collection[int]) -> None:
        """Takes note of which runs a worker uses results, besides the last one that it has done."""
        if worker in self._readers:
            self._readers[worker] = frozenset(runs)
        self._reuse_memory()

    def _reuse_memory(self) -> None:
        """Uses the memory again of results that are no longer kept and that nobody reads."""
        kept_from = self._rounds.kept_from
        for run, exchange in [*itertools.takewhile(lambda key: key[0] < kept_from, self._blocks)]:
            block = self._blocks[run, exchange]
            if block is not None and block.is_lent:
                continue  # A result is still queued for a slow worker on another host.
            if not any(self._may_read(worker, run) for worker in self._readers):
                del self._blocks[run, exchange]
                if block is not None:
                    self._memory.give_back(block)

    def _may_read(self, worker: int, run: int) -> bool:
        """Returns whether a worker may still read results of a run where they are.

        What it has computed with them may refer to them until it has finished the next run. If it
        is longer, the worker says so.
        """
        is_last = self._rounds.position(worker) <= run + 1
        return (is_last and self._is_near(worker, run)) or run in self._readers[worker]


def _run_over(run: int, exchanges: int, sent: bool = False) -> bytes:
    return messages.encode(
        pb.ToWorker(step_over=pb.StepOver(step=run, all_reduces=exchanges, sent=sent))
    )


def _behind(run: int) -> Urgency:
    """Returns the urgency of what stands behind all results of a run."""
    return Urgency(run, _LAST, _LAST)
