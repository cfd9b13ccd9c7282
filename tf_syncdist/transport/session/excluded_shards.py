"""Tracks, on one worker, which shards are excluded from aggregation because they are slow."""

import functools
import math
import threading
import time
from collections.abc import Iterable

from tf_syncdist.control.late_aggregators import MIN_DELAY_SECONDS, LateAggregators
from tf_syncdist.propagation.slices import ExchangePlan, without
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Sent, SliceMessage, data_of
from tf_syncdist.transport.connection.link_speeds import LinkSpeeds, recovered
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES

# With fewer shards, a comparison with the median cannot identify a slow host.
_LEAST_SHARDS = 3

# Interval between two comparisons of the aggregators' delays.
_COMPARE_SECONDS = 1.0

# Delay before a slow link is measured again. It doubles each time a link becomes slow, because
# readmitting a link by mistake costs some slow rounds.
_FIRST_PAUSE_SECONDS, _MOST_PAUSE_SECONDS = 30.0, 1800.0

# Polling interval and timeout while waiting for sends to other machines to finish.
_LEAVING_SECONDS, _MOST_LEAVING_SECONDS = 0.002, 10.0


class ExcludedShards(SessionPart):
    """Reports slow and vacant hosts to the coordinator, and routes gradients around idle shards.

    See "Lifetimes" in docs/failover.md.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        self._speeds = LinkSpeeds(time.monotonic())
        # The standbys whose links this worker has measured as slow.
        self._thin: frozenset[int] = frozenset()
        # The standbys that had a shard at the start, and those of them that could take one again.
        self._hosts: tuple[int, ...] = ()
        self._vacant: list[int] = []
        self._late = LateAggregators(time.monotonic())
        # When their delays were last compared, and the rounds since then.
        self._compared_at, self._rounds = time.monotonic(), 0
        # The excluded standbys as last reported to the user, each with the reason.
        self._reported_slow: dict[int, str] = {}
        config = self.config
        # Whether slices for this machine's shard are sent last, unless they have priorities.
        self._yields = config.waits_for_all and not config.deterministic
        self._pause, self._look_at = _FIRST_PAUSE_SECONDS / 2, math.inf
        # The shards that all workers agreed to exclude before the first step.
        self._idle_at_first = pb.IdleShards()
        self._plans: dict[tuple[int, frozenset[int]], tuple[ExchangePlan, ExchangePlan]] = {}

    def idle_in(self, step: int) -> frozenset[int]:
        """Returns the shards that are excluded from gradient aggregation in `step`."""
        return frozenset((self._link.job_state.idle_shards(step) or self._idle_at_first).shards)

    def shared_out(self, step: int, plan: ExchangePlan) -> ExchangePlan:
        """Returns `plan` with its slices reassigned away from shards excluded in `step`."""
        idle = self.idle_in(step)
        if not idle:
            return plan
        key = (id(plan), idle)
        if key not in self._plans:
            # All threads must get the same plan object, which determines where results are written.
            self._plans.setdefault(key, (plan, without(plan, idle)))
        return self._plans[key][1]

    def look(self, is_round: bool) -> None:
        """Checks for vacant, slow and recovered standbys. Call it after each step.

        Args:
            is_round: Whether the step had an all-reduce.
        """
        with self._changed:
            self._find_vacant()
            if len(self._link.shards) < _LEAST_SHARDS:
                return
            now = time.monotonic()
            if is_round:
                self._find_late(now)
            self.find_thin(self._speeds.slow(now, self._thin))
            if now >= self._look_at:
                self._look_at = math.inf
                look = self._link.aside(self._look)
                threading.Thread(target=look, name="tf_syncdist_look", daemon=True).start()

    def _find_late(self, now: float) -> None:
        """Reports the standbys whose aggregators are often late."""
        self._rounds += 1
        if now - self._compared_at < _COMPARE_SECONDS:
            return
        before, delays = self._late.standbys, self._delays()
        means = [one.mean_delay_seconds for one in self._link.heartbeats_to(delays).values()]
        self._late.update(delays, (now - self._compared_at) / self._rounds, now, means)
        self._compared_at, self._rounds = now, 0
        if self._late.standbys != before:
            self.tell_places()

    def _delays(self) -> dict[int, float]:
        """Returns the delay of each aggregator that has a shard or had one, if it answers."""
        standbys = {*self._hosts, *(shard.terms.standby for shard in self._link.shards)}
        heartbeats = self._link.heartbeats_to(sorted(standbys))
        delays = {standby: heartbeat.delay_seconds for standby, heartbeat in heartbeats.items()}
        return {standby: delay for standby, delay in delays.items() if delay is not None}

    def late_hosts(self) -> dict[str, float]:
        """Returns the delays of the hosts that are excluded as late, or that delay the rounds."""
        idle, delays = self.last_idle, self._delays()
        busy = {
            shard.terms.standby for shard in self._link.shards if shard.index not in idle.shards
        }
        delaying = {standby for standby in busy if delays.get(standby, 0.0) > MIN_DELAY_SECONDS}
        return {self.host(one): delays.get(one, 0.0) for one in sorted({*idle.late, *delaying})}

    def _find_vacant(self) -> None:
        """Reports the standbys that have lost their shards, and are a part of the job again."""
        link, vacant = self._link, []
        occupied = {shard.terms.standby for shard in link.shards}
        unoccupied = (standby for standby in self._hosts if standby not in occupied)
        for standby, heartbeat in link.heartbeats_to(unoccupied).items():
            # A worker's aggregator ends with the worker, which may yet fail to rejoin.
            there = self.config.standbys[standby]
            is_in_job = there.is_ps or there.workers[0] in link.job_state.members
            if is_in_job and heartbeat.is_answered:
                vacant.append(standby)
        if vacant != self._vacant:
            self._vacant = vacant
            self.tell_places()

    @property
    def last_idle(self) -> pb.IdleShards:
        return self._link.job_state.idle_shards() or self._idle_at_first

    def begin(self, hosts: Iterable[int], shards: Iterable[int], thin: Iterable[int]) -> None:
        """Sets the placement with which the job has started.

        Args:
            hosts: The standbys that had a shard.
            shards: The shards that were excluded.
            thin: The standbys with slow links.
        """
        with self._changed:
            self._hosts = tuple(hosts)
            self._idle_at_first = pb.IdleShards(shards=shards, thin=thin)
            self._late = LateAggregators(time.monotonic(), self.last_idle.late)
            self.take_state()
            self.find_thin(frozenset(self.last_idle.thin))
            self.tell_places()

    def find_thin(self, places: frozenset[int]) -> None:
        """Records which standbys have slow links, and reports any change to the coordinator."""
        if places == self._thin:
            return
        if places - self._thin:
            self._pause = min(2 * self._pause, _MOST_PAUSE_SECONDS)
        self._thin = places
        self._look_at = time.monotonic() + self._pause if places else math.inf
        self.tell_places()

    def tell_places(self) -> None:
        """Sends the coordinator this worker's term for each shard and its verdicts on standbys."""
        terms = [shard.terms.accepted for shard in self._link.shards]
        places = pb.Places(terms=terms, thin=sorted(self._thin), vacant=self._vacant)
        places.late.extend(sorted(self._late.standbys))
        self._link.first.send(pb.ToAggregator(places=places))

    def _look(self) -> None:
        """Probes whether slow links have recovered, since they carry no results to measure."""
        places = {shard.terms.standby for shard in self._link.shards} | self._thin
        standbys = self.config.standbys
        measure = self._link.scout.measure_alone
        seconds = {standby: measure(standbys[standby].address) for standby in places}
        with self._changed:
            self._look_at = time.monotonic() + self._pause
            self.find_thin(self._thin - recovered(seconds, self._thin))

    def in_turn(self, shard: ShardLink, message: SliceMessage) -> SliceMessage:
        """Wraps a large slice for this machine's shard so that it is sent after remote slices."""
        if message.nbytes > SMALL_BYTES and self._yields and self._is_own(shard):
            return message._replace(data=functools.partial(self._make_last, message))
        return message

    def _make_last(self, message: SliceMessage) -> Sent | None:
        """Waits until sends to other machines finish, then builds the local shard's message.

        The local sum cannot complete earlier, so its results do not compete with contributions for
        bandwidth. See `Outbox.wait_for` for the other direction.
        """
        deadline = time.monotonic() + _MOST_LEAVING_SECONDS
        leaving = True
        while leaving and time.monotonic() < deadline and not self._link.has_failed:
            # Sleep first: the remote slices may not be queued yet.
            time.sleep(_LEAVING_SECONDS)
            leaving = any(
                shard.is_ready and not self._is_own(shard) and shard.connection.is_sending
                for shard in self._link.shards
            )
        return data_of(message)

    def _is_own(self, shard: ShardLink) -> bool:
        return self.config.worker in self.config.standbys[shard.terms.standby].workers

    def received(self, shard: ShardLink, is_one_of_many: bool) -> None:
        """Records the transfer time of a result that has just arrived, unless it was small."""
        if shard.coming is not None:
            (began, nbytes), shard.coming = shard.coming, None
            add = self._speeds.add_slice if is_one_of_many else self._speeds.add
            add(shard.terms.standby, nbytes, time.monotonic() - began)

    def take_state(self) -> None:
        """Logs each host that was newly excluded from, or readmitted to, gradient aggregation."""
        idle, before = self.last_idle, self._reported_slow
        reasons = self._reported_slow = {
            **dict.fromkeys(idle.thin, ": its network link is slow"),
            **dict.fromkeys(idle.late, ": its aggregator often gets no CPU time"),
        }
        for standby in sorted(before.keys() | reasons.keys()):
            if reasons.get(standby) != before.get(standby):
                what = "is excluded from" if standby in reasons else "resumes"
                self._link.on_notice(
                    f"{self.host(standby)} {what} gradient aggregation starting at round "
                    f"{idle.step}{reasons.get(standby, '')}"
                )

    def host(self, standby: int) -> str:
        """Returns a standby's display name, such as "ps 2" or "the machine of worker 3"."""
        there = self.config.standbys[standby]
        if there.is_ps:
            return self._link.task(standby)
        return f"the machine of worker {', '.join(map(str, there.workers))}"

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        # This shard may have failed over, or the coordinator may not know its location yet.
        self.tell_places()
