"""The term in which a worker looks for a shard, and so the standby that it connects to."""

import math
from collections.abc import Sequence

from tf_syncdist.cluster.roles import Standby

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

    All workers that lose a service therefore try the same standby next.

    Attributes:
        term: The target term.
        accepted: The last term in which a service has admitted this worker, or asked it to confirm.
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
        """Records that a service has admitted this worker in a term."""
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
        """Skips the standby after one failed attempt: its service hangs, and is not restarting."""
        self._unreachable_since = -math.inf

    def _patience_seconds(self) -> float:
        if self.term != self._last_known or self.term == self._expired_term:
            return _CANDIDATE_SECONDS
        return self._ps_restart_seconds if self._standby_in(self.term).is_ps else _RESTART_SECONDS

    def _standby_in(self, term: int) -> Standby:
        return self._standbys[term % len(self._standbys)]
