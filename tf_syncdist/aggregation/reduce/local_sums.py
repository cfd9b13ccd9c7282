"""Lets the workers of a machine send one sum for all of them, and get its result once.

Their machine's link carries a slice once in each direction then, however many of them there are
(BytePS, OSDI 2020; Herring, SC 2020). A worker offers its values to the others of its machine by
telling the service where they are. When nobody else is to come from there, one of them is asked for
the sum. It gets the result, too, and puts it where the others can read it.

Whatever goes wrong on the way, each worker is asked for its own values, or is sent the result.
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
    """What a worker was asked to send.

    Args:
        others: The workers whose values it adds to its own.
        place: Where its own values are, and the result is to be.
    """

    others: tuple[int, ...] = ()
    place: pb.LocalValues = pb.LocalValues()


@dataclasses.dataclass(slots=True, eq=False)
class _Offered:
    """A slice for which workers have offered their values, until its run is forgotten.

    Attributes:
        offers: Where the values of those are that nobody was asked for yet.
        asked: What each worker was asked to send.
        result: The slice's result, if sums of machines are in it.
        handing_on: Who has got that for others, and not handed it on yet.
    """

    key: SliceKey
    offers: dict[int, pb.LocalValues] = dataclasses.field(default_factory=dict)
    asked: dict[int, _Asked] = dataclasses.field(default_factory=dict)
    result: DenseSlice | None = None
    handing_on: dict[int, _Asked] = dataclasses.field(default_factory=dict)


class LocalSums(JobPart):
    """Knows which workers are neighbours on a machine, and what is asked of them."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(offer=self._on_offer, local_result=self._on_local_result)
        # Only where rounds wait for all workers, which then have nothing to lose by waiting for one
        # another, and where the order of adding is free.
        is_ordered = self._hello.deterministic or self._hello.credit_bytes > 0
        self._is_on = shard.waits_for_all and not is_ordered
        self._hosts: dict[int, str] = {}
        self._slices: dict[SliceKey, _Offered] = {}
        # The neighbours of whom all workers were told, if they were.
        self._told: list[int] | None = None
        # What was known when all slices were looked at.
        self._stamp = 0

    @property
    def neighbours(self) -> list[int]:
        """The workers that have others on their machine, and offer them their values."""
        there = {w: h for w, h in self._hosts.items() if w in self._rounds.roster.present}
        counts = collections.Counter(there.values())
        return sorted(w for w, host in there.items() if counts[host] > 1)

    def enter(self, worker: int, host: str) -> None:
        """Takes note that a worker has connected.

        Args:
            host: Its machine; empty if nobody else there is to read its memory.
        """
        self.leave(worker)
        if host and self._is_on:
            self._hosts[worker] = host
        self._told = None

    def leave(self, worker: int) -> None:
        """Takes note that a worker is gone, or does without the others of its machine."""
        self._hosts.pop(worker, None)
        for offered in self._slices.values():
            self._give_up(offered)
            offered.asked.pop(worker, None)
            self._send_all(offered)

    def _on_offer(self, worker: int, message: pb.Contribution, *_: object) -> None:
        """Takes note of values that another worker of the same machine may add to its own."""
        check_seconds(message.elapsed_seconds, worker)
        if message.dtype not in sums.DTYPES or not message.HasField("memory"):
            raise invalid(
                "Expected values of a known dtype in the memory of their worker. Received: "
                f"dtype={message.dtype} for slice {message.slice} of run {message.run} from worker "
                f"{worker}."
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
            # It may compute the run anew, and know nothing of what it was asked before.
            self._give_up(offered)
        else:
            self._look_at(offered)

    def has_offered(self, worker: int, key: SliceKey) -> bool:
        """Returns whether a worker was heard of before it was asked for its values."""
        return key in self._slices and worker in self._slices[key].asked

    def admits(self, worker: int, key: SliceKey, spec: SliceSpec, others: Collection[int]) -> bool:
        """Returns whether values can be taken that have come, with those of others in them."""
        offered = self._slices.get(key)
        if offered is None:
            return not others
        asked = offered.asked.get(worker, _Asked())
        if not set(others) <= set(asked.others):
            # It was asked for its own ones since.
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
        """Does without workers that are not there any more; to be called when anything changes."""
        if self._stamp == self._rounds.stamp or not (self._hosts or self._told):
            return
        self._stamp = self._rounds.stamp
        if self.neighbours != self._told:
            self._told = self.neighbours
            told = pb.Neighbours(workers=self._told)
            self._streams.tell_all(pb.ToWorker(neighbours=told))
        awaited, position = self._rounds.roster.awaited, self._rounds.position
        for key, offered in self._slices.items():
            if key.run < self._rounds.runs_over:
                offered.offers, offered.asked = {}, {}
            if any(a.others and w not in awaited for w, a in offered.asked.items()):
                self._give_up(offered)
            self._look_at(offered)
            # Who has gone on with another's state does not hand it on any more.
            if any(w not in awaited or position(w) > key.run for w in offered.handing_on):
                self._send_all(offered)

    # Results.

    def publish(self, key: SliceKey, slot: DenseSlice) -> Collection[int]:
        """Returns the workers that get a result, which is being sent, from another one."""
        offered, awaited = self._slices.get(key), self._rounds.roster.awaited
        if offered is None:
            return ()
        summed = {w: a for w, a in offered.asked.items() if a.others and w in awaited & slot.added}
        offered.result, offered.handing_on = slot if summed else None, summed
        return {worker for asked in summed.values() for worker in asked.others}

    def _on_local_result(self, worker: int, message: pb.LocalResult, *_: object) -> None:
        """Lets others read a result in a worker's memory, or sends it if that has failed."""
        offered = self._slices.get(SliceKey(message.run, message.exchange, message.slice))
        if message.wanted:
            # It could not read the result in another's memory.
            self.leave(worker)
        if offered is None or offered.result is None:
            if message.wanted and self._rounds.position(worker) <= message.run:
                gone = pb.HistoryGone(run=message.run)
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

    def forget(self, run: int) -> None:
        """Sends what is left of a run's results, which are not kept any longer."""
        for key in [key for key in self._slices if key.run == run]:
            self._send_all(self._slices.pop(key))

    # How.

    def _look_at(self, offered: _Offered, *come: int) -> None:
        """Asks for the sums of the machines from which nobody else is to come.

        Some workers have `come`, also if that is not written down yet.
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
        """Asks one of some neighbours for the sum of what they have offered."""
        able = [w for w in workers if w in self._rounds.roster.awaited]
        if not able:
            return
        # They take turns, so that each adds and sends a part.
        one = able[offered.key.slice % len(able)]
        places = {worker: offered.offers.pop(worker) for worker in workers}
        others = tuple(w for w in workers if w != one)
        offered.asked[one] = _Asked(others, places[one])
        self._tell(one, offered.key, [places[w] for w in others])

    def _give_up(self, offered: _Offered) -> None:
        """Asks all workers for their own values of a slice that were to be in sums."""
        others = {w for a in offered.asked.values() for w in a.others}
        workers = {*offered.offers, *offered.asked, *others}
        offered.offers, offered.asked = {}, dict.fromkeys(workers, _Asked())
        for worker in workers:
            # They are not needed if they are there, or come too late.
            if self._rounds.lacks(worker, offered.key):
                self._tell(worker, offered.key, [])

    def _tell(self, worker: int, key: SliceKey, others: list[pb.LocalValues]) -> None:
        wanted = pb.LocalSum(run=key.run, exchange=key.exchange, slice=key.slice, others=others)
        self._streams.tell(worker, pb.ToWorker(local_sum=wanted))

    def _send_all(self, offered: _Offered) -> None:
        """Sends a result to all that wait for others to hand it on."""
        for asked in offered.handing_on.values():
            self._send(offered, asked.others)
        offered.handing_on.clear()

    def _send(self, offered: _Offered, workers: Iterable[int]) -> None:
        slot = offered.result
        for worker in workers:
            if slot is not None and worker in self._streams:
                self._streams[worker].put_result(slot.result(()), slot.urgency, slot.nbytes)
