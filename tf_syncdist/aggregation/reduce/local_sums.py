"""Host-local aggregation: the workers of a machine send one partial sum and share its result.

Each slice then crosses the machine's link once in each direction, regardless of the number of
workers (BytePS, OSDI 2020; Herring, SC 2020). A worker *offers* its gradients by sending the
service their location in shared memory. Once all expected workers of a machine have offered, the
service asks one of them for the sum. That worker also receives the result and forwards it through
shared memory.

After any failure, the aggregator falls back to exchanging data with each worker directly.

It applies only to large dense slices in fully synchronous rounds, without priorities, 16-bit
compression or `deterministic=True`. Its segments take up to twice the size of the gradients.
"""

import collections
import dataclasses
from collections.abc import Collection, Iterable
from typing import NamedTuple

from tf_syncdist.aggregation.reduce import sums
from tf_syncdist.aggregation.reduce.contributions import check_seconds, slice_of
from tf_syncdist.aggregation.reduce.slice_sums import DenseSlice
from tf_syncdist.aggregation.rounds.round_events import SliceKey, SliceSpec, Verdict
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class _Asked(NamedTuple):
    """A request to one worker for a host-local sum.

    Args:
        others: The workers whose gradients it must add to its own.
        place: Shared-memory location of its own gradients, and later of the result.
    """

    others: tuple[int, ...] = ()
    place: pb.LocalValues = pb.LocalValues()


@dataclasses.dataclass(slots=True, eq=False)
class _Offered:
    """Host-local aggregation state of one slice, kept until its step leaves the history.

    Attributes:
        offers: By worker, the location of offered gradients that have not been requested yet.
        asked: The request that was sent to each worker.
        result: The slice's result, if it includes host-local sums.
        handing_on: Workers that were sent the result and have yet to forward it.
    """

    key: SliceKey
    offers: dict[int, pb.LocalValues] = dataclasses.field(default_factory=dict)
    asked: dict[int, _Asked] = dataclasses.field(default_factory=dict)
    result: DenseSlice | None = None
    handing_on: dict[int, _Asked] = dataclasses.field(default_factory=dict)


class LocalSums(JobPart):
    """Tracks which workers share a machine, and requests host-local sums from them."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(offer=self._on_offer, local_result=self._on_local_result)
        # Enabled only if rounds wait for all workers, so that waiting for local peers costs
        # nothing, and if the order of summation is unconstrained.
        is_ordered = self._hello.deterministic or self._hello.credit_bytes > 0
        self._is_on = shard.waits_for_all and not is_ordered
        self._hosts: dict[int, str] = {}
        self._slices: dict[SliceKey, _Offered] = {}
        # The last value of `neighbours` that was broadcast; `None` forces a broadcast.
        self._announced: list[int] | None = None
        # `Rounds.stamp` at the last check of all slices.
        self._stamp = 0

    @property
    def neighbours(self) -> list[int]:
        """The workers that share a machine with another worker and use host-local aggregation."""
        there = {w: h for w, h in self._hosts.items() if w in self._rounds.roster.expected}
        counts = collections.Counter(there.values())
        return sorted(w for w, host in there.items() if counts[host] > 1)

    def enter(self, worker: int, host: str) -> None:
        """Registers a newly connected worker for host-local aggregation.

        Args:
            host: ID of the worker's machine; empty if the worker does not share its memory.
        """
        self.leave(worker)
        if host and self._is_on:
            self._hosts[worker] = host
        self._announced = None

    def leave(self, worker: int) -> None:
        """Removes a worker from host-local aggregation; pending slices are sent directly."""
        self._hosts.pop(worker, None)
        for offered in self._slices.values():
            self._give_up(offered)
            offered.asked.pop(worker, None)
            self._send_all(offered)

    def _on_offer(self, worker: int, message: pb.Contribution, *_: object) -> None:
        """Records the shared-memory location of gradients offered for a host-local sum."""
        check_seconds(message.elapsed_seconds, worker)
        if message.dtype not in sums.DTYPES or not message.HasField("memory"):
            raise invalid(
                "Expected an offer for host-local aggregation to have a known dtype and a "
                f"shared-memory segment. Received: dtype={message.dtype} for slice {message.slice} "
                f"of step {message.step} from worker {worker}."
            )
        key, spec = slice_of(message)
        elapsed, now = message.elapsed_seconds, self._clock()
        receipt = self._rounds.contribute(worker, key, spec, now, elapsed, is_offer=True)
        if receipt.verdict is not Verdict.DEFER:
            return
        offset = message.location.offset
        place = pb.LocalValues(worker=worker, memory=message.memory, offset=offset)
        offered = self._slices.setdefault(key, _Offered(key))
        offered.offers[worker] = place
        if worker not in self._hosts or worker in offered.asked:
            # The worker may be recomputing the step, unaware of the earlier request.
            self._give_up(offered)
        else:
            self._look_at(offered)

    def has_offered(self, worker: int, key: SliceKey) -> bool:
        """Returns whether a slice that `worker` offered for a host-local sum was requested."""
        return key in self._slices and worker in self._slices[key].asked

    def admits(self, worker: int, key: SliceKey, spec: SliceSpec, others: Collection[int]) -> bool:
        """Returns whether to accept a contribution that includes the gradients of `others`."""
        offered = self._slices.get(key)
        if offered is None:
            return not others
        asked = offered.asked.get(worker, _Asked())
        if not set(others) <= set(asked.others):
            # Outdated sum: the aggregator has since requested this worker's own gradients.
            return False
        unread = set(asked.others) - set(others)
        if unread:
            for one in unread:
                self.leave(one)
            return False
        if others and not all(self._rounds.is_open(w, key, spec) for w in (worker, *others)):
            self._give_up(offered)
            return False
        self._look_at(offered, worker)
        return True

    def look(self) -> None:
        """Updates pending host-local sums after membership changes. Call it after every event."""
        if self._stamp == self._rounds.stamp or not (self._hosts or self._announced):
            return
        self._stamp = self._rounds.stamp
        if self.neighbours != self._announced:
            self._announced = self.neighbours
            message = pb.Neighbours(workers=self._announced)
            self._streams.tell_all(pb.ToWorker(neighbours=message))
        awaited, position = self._rounds.roster.awaited, self._rounds.position
        for key, offered in self._slices.items():
            if key.run < self._rounds.runs_over:
                offered.offers, offered.asked = {}, {}
            if any(a.others and w not in awaited for w, a in offered.asked.items()):
                self._give_up(offered)
            self._look_at(offered)
            # A worker that has restored its state from a peer no longer forwards the result.
            if any(w not in awaited or position(w) > key.run for w in offered.handing_on):
                self._send_all(offered)

    # Results.

    def publish(self, key: SliceKey, slot: DenseSlice) -> Collection[int]:
        """Records a slice's result; returns the workers that will get it from a local peer."""
        offered, awaited = self._slices.get(key), self._rounds.roster.awaited
        if offered is None:
            return ()
        summed = {w: a for w, a in offered.asked.items() if a.others and w in awaited & slot.added}
        offered.result, offered.handing_on = slot if summed else None, summed
        return {worker for asked in summed.values() for worker in asked.others}

    def _on_local_result(self, worker: int, message: pb.LocalResult, *_: object) -> None:
        """Points local peers to a result in `worker`'s shared memory, or sends it on failure."""
        offered = self._slices.get(SliceKey(message.step, message.all_reduce, message.slice))
        if message.wanted:
            # The worker could not read the result from its peer's memory.
            self.leave(worker)
        if offered is None or offered.result is None:
            if message.wanted and self._rounds.position(worker) <= message.step:
                gone = pb.HistoryGone(step=message.step)
                self._streams.tell(worker, pb.ToWorker(history_gone=gone))
            return
        if message.wanted:
            self._send(offered, (worker,))
            return
        asked = offered.handing_on.pop(worker, _Asked())
        if message.failed:
            self._send(offered, asked.others)
        elif asked.others:
            result = offered.result.result_at(asked.place)
            for one in asked.others:
                self._streams[one].put(result)

    def forget(self, step: int) -> None:
        """Drops the state of `step`, first sending any results not yet forwarded."""
        for key in [key for key in self._slices if key.run == step]:
            self._send_all(self._slices.pop(key))

    # Helpers.

    def _look_at(self, offered: _Offered, *come: int) -> None:
        """Requests the host-local sum from each machine whose workers have all offered a slice.

        `come` lists workers whose contributions have arrived but are not recorded yet.
        """
        key, offers = offered.key, offered.offers
        if not offers:
            return
        busy = {w for one, a in offered.asked.items() for w in (one, *a.others)}
        to_come = self._rounds.expected(key) - busy - offers.keys() - {*come}
        hosts = {self._hosts.get(w) for w in to_come if self._rounds.lacks(w, key)}
        for host in {self._hosts.get(worker) for worker in offers} - hosts:
            self._ask(offered, sorted(w for w in offers if self._hosts.get(w) == host))

    def _ask(self, offered: _Offered, workers: list[int]) -> None:
        """Asks one of `workers`, which share a machine, to send the sum of their gradients."""
        able = [w for w in workers if w in self._rounds.roster.awaited]
        if not able:
            return
        # Rotate by slice, to spread the work of summing and sending.
        one = able[offered.key.slice % len(able)]
        places = {worker: offered.offers.pop(worker) for worker in workers}
        others = tuple(w for w in workers if w != one)
        offered.asked[one] = _Asked(others, places[one])
        self._tell(one, offered.key, [places[w] for w in others])

    def _give_up(self, offered: _Offered) -> None:
        """Abandons host-local aggregation of a slice, and asks each worker to send directly."""
        others = {w for a in offered.asked.values() for w in a.others}
        workers = {*offered.offers, *offered.asked, *others}
        offered.offers, offered.asked = {}, dict.fromkeys(workers, _Asked())
        for worker in workers:
            # Skip gradients that have already arrived or would be too late.
            if self._rounds.lacks(worker, offered.key):
                self._tell(worker, offered.key, [])

    def _tell(self, worker: int, key: SliceKey, others: list[pb.LocalValues]) -> None:
        wanted = pb.LocalSum(step=key.run, all_reduce=key.exchange, slice=key.slice, others=others)
        self._streams.tell(worker, pb.ToWorker(local_sum=wanted))

    def _send_all(self, offered: _Offered) -> None:
        """Sends a result directly to all workers that still wait for a peer to forward it."""
        for asked in offered.handing_on.values():
            self._send(offered, asked.others)
        offered.handing_on.clear()

    def _send(self, offered: _Offered, workers: Iterable[int]) -> None:
        slot = offered.result
        for worker in workers:
            if slot is not None and worker in self._streams:
                self._streams[worker].put_result(slot.result(()), slot.urgency, slot.nbytes)
