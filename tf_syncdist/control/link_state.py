"""A worker's link to one shard: its state, and its term, which selects the standby to connect to.

docs/failover.md lists the transitions.
"""

import enum
import math
from collections.abc import Sequence

from tf_syncdist.cluster.roles import Standby
from tf_syncdist.control.actions import IllegalTransition

# How long an unreachable service gets to restart before the worker tries the next standby.
_RESTART_SECONDS = 1.2
# A `ps` task is restarted from outside, so it gets this fraction of the connection timeout.
_PS_RESTART_FRACTION = 0.5
# The standbys after it are either running already or lost.
_CANDIDATE_SECONDS = 0.4
# How long one connection attempt may take; longer where the shard is known to be.
_ATTEMPT_SECONDS, _ANNOUNCED_ATTEMPT_SECONDS = 0.5, 5.0


class Terms:
    """A worker's view of one shard's term. Term t belongs to standby t modulo their number.

    All workers that lose an aggregator therefore try the same standby next.

    Attributes:
        term: The target term.
        accepted: The last term in which an aggregator has admitted this worker, or asked it to
            confirm.
        is_announced: Whether another process has named the target, and it has not been tried yet.
    """

    def __init__(
        self,
        standbys: Sequence[Standby],
        first: int = 0,
        connect_timeout_seconds: float = 30.0,
        timer_scale: float = 1.0,
    ) -> None:
        self._standbys, self._timer_scale = standbys, timer_scale
        self._ps_restart_seconds = _PS_RESTART_FRACTION * connect_timeout_seconds
        self.term = self.accepted = self._last_known = first
        self.is_announced = False
        self._unreachable_terms: set[int] = set()
        self._unreachable_since: float | None = None
        # The term of a `ps` task that did not restart in time. A new coordinator may still name
        # that term, which must not start the wait again.
        self._expired_term: int | None = None

    @property
    def standby(self) -> int:
        return self.term % len(self._standbys)

    @property
    def address(self) -> str:
        return self.address_in(self.term)

    @property
    def attempt_seconds(self) -> float:
        if self.is_announced and self.term != self._expired_term:
            return _ANNOUNCED_ATTEMPT_SECONDS
        return min(self._timer_scale * _ATTEMPT_SECONDS, _ANNOUNCED_ATTEMPT_SECONDS)

    @property
    def lost(self) -> frozenset[int]:
        """The workers on the hosts that were skipped as unreachable during this failover."""
        oldest = self.term - len(self._standbys) + 1
        skipped = [self._standby_in(term) for term in self._unreachable_terms if term >= oldest]
        return frozenset(w for standby in skipped if not standby.is_ps for w in standby.workers)

    def address_in(self, term: int) -> str:
        return self._standby_in(term).address

    def reach(self, term: int) -> None:
        """Records that an aggregator has admitted this worker in a term."""
        self.follow(term)
        self.accepted, self.is_announced = term, False
        self._expired_term = None

    def follow(self, term: int) -> None:
        """Points the next connection at the standby that serves the shard in `term`."""
        self.meet(term)
        self._last_known, self.is_announced = term, True
        self._unreachable_terms.clear()

    def meet(self, term: int) -> None:
        """Switches to a standby where peers may be waiting, without marking any host as lost."""
        self.term, self.is_announced = term, False
        self._unreachable_since = None

    def skip(self) -> None:
        """Advances to the next term and its standby, because the current host is lost."""
        self._unreachable_terms.add(self.term)
        self.meet(self.term + 1)

    def fail(self, now: float) -> None:
        """Records a failed connection attempt; skips the standby when its time is up."""
        self.is_announced = False
        if self._unreachable_since is None:
            self._unreachable_since = now
        waited = now - self._unreachable_since
        if waited >= self._patience_seconds():
            is_awaited_ps = self.term == self._last_known and self._standby_in(self.term).is_ps
            # After `be_impatient`, the task has not had its time yet.
            if is_awaited_ps and math.isfinite(waited):
                self._expired_term = self.term
            self.skip()
            self._unreachable_since = now

    def be_impatient(self) -> None:
        """Makes the next failed connection attempt skip the current standby, without retries.

        Use it when the standby's service hangs, and is not restarting.
        """
        self._unreachable_since = -math.inf

    def _patience_seconds(self) -> float:
        if self.term != self._last_known or self.term == self._expired_term:
            return _CANDIDATE_SECONDS
        return self._ps_restart_seconds if self._standby_in(self.term).is_ps else _RESTART_SECONDS

    def _standby_in(self, term: int) -> Standby:
        return self._standbys[term % len(self._standbys)]


class LinkState(enum.Enum):
    NEW = "The worker has not opened a stream yet."
    JOINING = "The worker has sent `Hello`, and waits for `Welcome`."
    READY = "The aggregator has admitted the worker."
    SEARCHING = "The stream has ended, and the worker tries to open another one."
    CLOSED = "The session has ended."


class LinkEvent(enum.Enum):
    CONNECTED = enum.auto()
    WELCOMED = enum.auto()
    REDIRECTED = enum.auto()
    STREAM_ENDED = enum.auto()
    SESSION_CLOSED = enum.auto()


_OPENED = (LinkState.JOINING, LinkState.READY, LinkState.SEARCHING)

# For each event: the states in which it may occur, and the next state. Threads may still deliver
# events in `CLOSED`, where they change nothing.
TRANSITIONS: dict[LinkEvent, tuple[tuple[LinkState, ...], LinkState]] = {
    LinkEvent.CONNECTED: ((LinkState.NEW, LinkState.SEARCHING), LinkState.JOINING),
    # A recovering service welcomes a new incarnation again when it has the job state.
    LinkEvent.WELCOMED: ((LinkState.JOINING, LinkState.READY), LinkState.READY),
    LinkEvent.REDIRECTED: (_OPENED, LinkState.SEARCHING),
    LinkEvent.STREAM_ENDED: (_OPENED, LinkState.SEARCHING),
    LinkEvent.SESSION_CLOSED: ((LinkState.NEW, *_OPENED), LinkState.CLOSED),
}


class ShardRoute:
    """The state and the target of a worker's link to one shard. `ShardLocator` changes both.

    Attributes:
        link_state: The current state. Only `transition` changes it.
        changed_at: When the link last became `JOINING` or `READY`.
        has_connected: Whether the link has ever had a stream.
    """

    def __init__(self, index: int, terms: Terms) -> None:
        self.index, self.terms = index, terms
        self.is_coordinator = index == 0
        self.link_state = LinkState.NEW
        self.changed_at = 0.0
        self.has_connected = False

    @property
    def is_ready(self) -> bool:
        return self.link_state is LinkState.READY

    @property
    def has_stream(self) -> bool:
        return self.link_state in (LinkState.JOINING, LinkState.READY)

    def transition(self, event: LinkEvent) -> None:
        if self.link_state is LinkState.CLOSED:
            return
        sources, target = TRANSITIONS[event]
        if self.link_state not in sources:
            raise IllegalTransition(f"{event.name} cannot occur on a {self.link_state.name} link.")
        self.link_state = target
        self.has_connected |= event is LinkEvent.CONNECTED
