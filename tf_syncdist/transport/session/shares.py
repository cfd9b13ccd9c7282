"""Which shards have a part of the gradients, for one worker."""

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

# Of fewer, none is slower than most.
_LEAST_SHARDS = 3

# After so long it is found out whether a link is still thin. Twice as long after each time that one
# has become so, since such a trial may cost some slow rounds.
_FIRST_PAUSE_SECONDS, _MOST_PAUSE_SECONDS = 30.0, 1800.0

# How often it is looked whether values have left for other machines, and for how long.
_LEAVING_SECONDS, _MOST_LEAVING_SECONDS = 0.002, 10.0


class SharesClient(SessionPart):
    """The part of a session that is about shards without a part of the gradients.

    See "Shards behind thin links" in docs/architecture.md.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        self._speeds = LinkSpeeds(time.monotonic())
        # The places behind thin links, as this worker finds.
        self._thin: frozenset[int] = frozenset()
        # Those without a part of which the user was told last.
        self._said_thin: frozenset[int] = frozenset()
        config = self.config
        # Whether values for this machine leave last.
        self._yields = config.waits_for_all and not (config.deterministic or config.credit_bytes)
        self._pause, self._look_at = _FIRST_PAUSE_SECONDS / 2, math.inf
        # As all workers have found before the first run.
        self._idle_at_first = pb.IdleShards()
        self._plans: dict[tuple[int, frozenset[int]], tuple[ExchangePlan, ExchangePlan]] = {}

    def idle_in(self, run: int) -> frozenset[int]:
        """Returns the shards that have no part of the gradients in a run."""
        return frozenset((self._link.job_state.idle_shards(run) or self._idle_at_first).shards)

    def shared_out(self, run: int, plan: ExchangePlan) -> ExchangePlan:
        """Returns how an exchange is cut in a run, in which some shards may have no part of it."""
        idle = self.idle_in(run)
        if not idle:
            return plan
        key = (id(plan), idle)
        if key not in self._plans:
            # Results are written to where one and the same plan says, whichever thread asks first.
            self._plans.setdefault(key, (plan, without(plan, idle)))
        return self._plans[key][1]

    def look(self) -> None:
        """Compares how fast results come, now and then; to be called after each run."""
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
        """Lets some shards have no part from the first run on, and names their places."""
        with self._changed:
            self._idle_at_first = pb.IdleShards(shards=shards, thin=thin)
            self.take_state()
            self.find_thin(frozenset(self.last_idle.thin))
            self.tell_places()

    def find_thin(self, places: frozenset[int]) -> None:
        """Takes note of the places behind thin links, and says so if that has changed."""
        if places == self._thin:
            return
        if places - self._thin:
            self._pause = min(2 * self._pause, _MOST_PAUSE_SECONDS)
        self._thin = places
        self._look_at = time.monotonic() + self._pause if places else math.inf
        self.tell_places()

    def tell_places(self) -> None:
        """Tells the first shard where this worker finds the others, and which links thin."""
        terms = [shard.terms.accepted for shard in self._link.shards]
        places = pb.Places(terms=terms, thin=sorted(self._thin))
        self._link.first.tell(pb.ToAggregator(places=places))

    def _look(self) -> None:
        """Finds out which links are not thin any more, though no results come by them."""
        places = {shard.terms.standby for shard in self._link.shards} | self._thin
        standbys = self.config.standbys
        measure = self._link.scout.measure_alone
        seconds = {standby: measure(standbys[standby].address) for standby in places}
        with self._changed:
            self._look_at = time.monotonic() + self._pause
            self.find_thin(self._thin - recovered(seconds, self._thin))

    def in_turn(self, shard: ShardLink, message: SliceMessage) -> SliceMessage:
        """Returns a slice that leaves after those for other machines, if it is for this one."""
        if message.nbytes > SMALL_BYTES and self._yields and self._is_own(shard):
            return message._replace(data=functools.partial(self._make_last, message))
        return message

    def _make_last(self, message: SliceMessage) -> Sent | None:
        """Makes a message for this machine when what is for others has left.

        The sum here is complete only then, so results do not take bandwidth from contributions. See
        `Outbox.wait_for` for the other direction.
        """
        deadline = time.monotonic() + _MOST_LEAVING_SECONDS
        leaving = True
        while leaving and time.monotonic() < deadline and not self._link.has_failed:
            # The others may not be queued yet.
            time.sleep(_LEAVING_SECONDS)
            leaving = any(
                shard.is_ready and not self._is_own(shard) and shard.connection.is_sending
                for shard in self._link.shards
            )
        return data_of(message)

    def _is_own(self, shard: ShardLink) -> bool:
        return self.config.worker in self.config.standbys[shard.terms.standby].workers

    def received(self, shard: ShardLink) -> None:
        """Takes note that a result has come. Small ones are there at once."""
        if shard.coming is not None:
            (began, nbytes), shard.coming = shard.coming, None
            self._speeds.add(shard.terms.standby, nbytes, time.monotonic() - began)

    def take_state(self) -> None:
        """Says for which places it has changed whether they have a part."""
        now, run = frozenset(self.last_idle.thin), self.last_idle.run
        before, self._said_thin = self._said_thin, now
        for standby in sorted(before ^ now):
            what = "no gradients" if standby in now else "gradients again"
            why = ", because they come much more slowly from there" if standby in now else ""
            self._link.on_notice(f"{self.host(standby)} adds up {what} from round {run} on{why}")

    def host(self, standby: int) -> str:
        """Returns what people call a place, such as "ps 2" or "the machine of worker 3"."""
        there = self.config.standbys[standby]
        if there.is_ps:
            return self._link.task(standby)
        return f"the machine of worker {', '.join(map(str, there.workers))}"

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        # This one may have moved, or the first one may not know yet where it is.
        self.tell_places()
