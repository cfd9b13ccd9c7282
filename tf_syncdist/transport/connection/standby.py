"""Which service serves a job that can move, and how long one is waited for. Pure."""

import math
from collections.abc import Sequence

from tf_syncdist.cluster.roles import Standby

# A service that cannot be reached may be being started again, which takes less. A `ps` task has to
# be started by others, for whom workers wait for a part of the time in which they give up.
_PATIENCE_SECONDS = 1.2
_PS_PATIENCE = 0.5
# The next ones are there already, or not at all.
_NEXT_PATIENCE_SECONDS = 0.4
# How long an attempt to reach one may take; longer where the job is known to go on.
_ATTEMPT_SECONDS, _KNOWN_SECONDS = 0.5, 5.0

# Between two looks at most so much counts: the machine may have stood still, or its clock jumped.
_MOST_SECONDS = 6.0


class Terms:
    """Counts how often a shard has moved: term t is served by service t modulo their number.

    So whoever knows the term knows the place, and all workers that cannot reach a service any more
    turn to the same next one. They try for `give_up_seconds` to reach a shard.

    Attributes:
        term: The term, as far as this worker knows.
        let_in: The last term in which a service has let this worker in.
        is_told: Whether this worker was told of the term and has not been let in since.
    """

    def __init__(
        self, standbys: Sequence[Standby], first: int = 0, give_up_seconds: float = 30.0
    ) -> None:
        self._standbys = standbys
        self._ps_patience = _PS_PATIENCE * give_up_seconds
        self.term = self._reached = self.let_in = first
        # The terms since then in which no service was found.
        self._given_up: set[int] = set()
        self._since: float | None = None
        self.is_told = False

    @property
    def standby(self) -> int:
        """The number of the service that serves the job."""
        return self.term % len(self._standbys)

    @property
    def attempt_seconds(self) -> float:
        """How long an attempt to reach the service may take."""
        return _KNOWN_SECONDS if self.is_told else _ATTEMPT_SECONDS

    @property
    def address(self) -> str:
        return self.address_in(self.term)

    @property
    def lost(self) -> frozenset[int]:
        """The workers that ended with the services given up since the last one was reached."""
        first = self.term - len(self._standbys) + 1
        services = [self._at(term) for term in self._given_up if term >= first]
        return frozenset(w for service in services if not service.is_ps for w in service.workers)

    def address_in(self, term: int) -> str:
        return self._at(term).address

    def reach(self, term: int) -> None:
        """Takes note that a service has let this worker in, and of its term."""
        self.follow(term)
        self.let_in = term
        self.is_told = False

    def follow(self, term: int) -> None:
        """Takes over the term in which others go on."""
        self.term = self._reached = term
        self._given_up.clear()
        self._since = None
        self.is_told = True

    def meet(self, term: int) -> None:
        """Turns to a service where others may wait for more workers; none is lost for that."""
        self.term = term
        self._since = None
        self.is_told = False

    def fail(self, now: float) -> None:
        """Takes note that the service could not be reached; after a while it is the next one."""
        self.is_told = False
        if self._since is None:
            self._since = now
        patience = _NEXT_PATIENCE_SECONDS
        if self.term == self._reached:
            patience = self._ps_patience if self._at(self.term).is_ps else _PATIENCE_SECONDS
        if now - self._since >= patience:
            self.skip()
            self._since = now

    def be_impatient(self) -> None:
        """Takes note that the service has been silent, so it is not being started again."""
        self._since = -math.inf

    def skip(self) -> None:
        """Takes note that the service is lost."""
        self._given_up.add(self.term)
        self.meet(self.term + 1)

    def _at(self, term: int) -> Standby:
        return self._standbys[term % len(self._standbys)]


class WaitingTime:
    """Counts for how long something has been waited for; `counted` is as of the last look."""

    def __init__(self, now: float) -> None:
        self.counted = 0.0
        self._looked_at = now

    def seconds(self, now: float) -> float:
        """Returns for how long; to be asked every few seconds."""
        self.counted += min(now - self._looked_at, _MOST_SECONDS)
        self._looked_at = now
        return self.counted
