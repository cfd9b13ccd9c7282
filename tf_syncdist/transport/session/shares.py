"""Tracks, on one worker, which shards are excluded from aggregation because of slow links."""

import functools
import math
import threading
import time
from collections.abc import Iterable

from tf_syncdist.propagation.slices import ExchangePlan, without
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Sent, SliceMessage, data_of
from tf_syncdist.transport.connection.link_speeds import LinkSpeeds, recovered
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES

# With fewer shards, a comparison with the median cannot identify a slow link.
_LEAST_SHARDS = 3

# Delay before a slow link is measured again. It doubles each time a link becomes slow, because
# readmitting a link by mistake costs some slow rounds.
_FIRST_PAUSE_SECONDS, _MOST_PAUSE_SECONDS = 30.0, 1800.0

# Polling interval and timeout while waiting for sends to other machines to finish.
_LEAVING_SECONDS, _MOST_LEAVING_SECONDS = 0.002, 10.0


class SharesClient(SessionPart):
    """Reports slow links to the coordinator, and routes gradients around excluded shards.

    See "Lifetimes" in docs/architecture.md.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        self._speeds = LinkSpeeds(time.monotonic())
        # The standbys whose links this worker has measured as slow.
        self._thin: frozenset[int] = frozenset()
        # The excluded standbys as last reported to the user.
        self._reported_slow: frozenset[int] = frozenset()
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

    def look(self) -> None:
        """Periodically checks for slow and recovered links. Call it after each step."""
        if len(self._link.shards) < _LEAST_SHARDS:
            return
        with self._changed:
            now = time.monotonic()
            self.find_thin(self._speeds.slow(now, self._thin))
            if now >= self._look_at:
                self._look_at = math.inf
                look = self._link.aside(self._look)
                threading.Thread(target=look, name="tf_syncdist_look", daemon=True).start()

    @property
    def last_idle(self) -> pb.IdleShards:
        return self._link.job_state.idle_shards() or self._idle_at_first

    def begin(self, shards: Iterable[int], thin: Iterable[int]) -> None:
        """Sets the initially excluded `shards`, and the standbys (`thin`) with slow links."""
        with self._changed:
            self._idle_at_first = pb.IdleShards(shards=shards, thin=thin)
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
        """Sends the coordinator this worker's term for each shard and its list of slow links."""
        terms = [shard.terms.accepted for shard in self._link.shards]
        places = pb.Places(terms=terms, thin=sorted(self._thin))
        self._link.first.tell(pb.ToAggregator(places=places))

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
        now, step = frozenset(self.last_idle.thin), self.last_idle.step
        before, self._reported_slow = self._reported_slow, now
        for standby in sorted(before ^ now):
            what = "is excluded from" if standby in now else "resumes"
            why = ": its network link is slow" if standby in now else ""
            self._link.on_notice(
                f"{self.host(standby)} {what} gradient aggregation starting at round {step}{why}"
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
