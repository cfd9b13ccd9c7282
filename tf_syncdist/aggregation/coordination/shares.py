"""Which shards have a part of the gradients, and where."""

import collections

from tf_syncdist.aggregation.workers.admission import MAX_WORKERS, MOST_TERMS, invalid
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# When a shard moves, its workers come to the next place within this time.
_APART_SECONDS = 5.0


class Shares(JobPart):
    """Lets each machine add up an equal part, but for those that hold most workers up.

    Workers say from which places results come slowly; those at such a place do not notice. So a
    link is thin while half of all say so. The first shard decides what follows, for runs that
    nobody has begun. It has a part of every exchange itself, so it has to leave a thin link.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        # A shard in term t is at place t modulo their number.
        self._num_standbys = max(1, self._hello.standbys)
        self._told: dict[int, pb.Places] = {}
        # What most workers say, as of a version of the roster.
        self._version = -1
        self._is_decided = True
        # The term of each shard, as far as workers know.
        self.terms: list[int] = []
        self._thin: frozenset[int] = frozenset()
        self._have_been_thin: set[int] = set()
        self._apart_since: dict[int, float] = {}

    def take(self, worker: int, message: pb.Places) -> None:
        """Takes note of where a worker finds the shards, and which links thin."""
        if max(len(message.terms), len(message.thin)) > MAX_WORKERS or (
            max(message.terms, default=0) > MOST_TERMS
            or max(message.thin, default=0) >= self._num_standbys
        ):
            raise invalid(
                f"Expected at most {MAX_WORKERS} terms up to {MOST_TERMS}, and some of "
                f"{self._num_standbys} places. Received: {len(message.terms)} terms up to "
                f"{max(message.terms, default=0)} and {len(message.thin)} places up to "
                f"{max(message.thin, default=0)} from worker {worker}."
            )
        self._told[worker] = message
        self._version = -1

    def find_shards(self) -> list[int]:
        """Returns the term of each shard, as far as most members know by now."""
        if self._quorum.allows(self._told.keys()):
            known = max((len(told.terms) for told in self._told.values()), default=0)
            self.terms += [0] * (known - len(self.terms))
            self.terms = [max(t, self._term_of_most(s)) for s, t in enumerate(self.terms)]
        return self.terms

    def decide(self, run: int) -> None:
        """Decides for the runs after one of which no result has been sent yet.

        What is said here stands before those results in every outbox. So nobody can finish the run
        without knowing of it.
        """
        self._look()
        if self._is_decided:
            return
        self._is_decided = True
        last, standbys = self._last, self._standbys
        first = run + 1 + self._rounds.runs_ahead
        # The first shard always has a part, and each machine has one at most.
        idle = {
            shard
            for shard, standby in enumerate(standbys)
            if shard and (standby in self._thin or standby in standbys[:shard])
        }
        having = {standby for shard, standby in enumerate(standbys) if shard not in idle}
        wanted = pb.IdleShards(run=first, shards=sorted(idle), thin=sorted(self._thin - having))
        if (wanted.shards, wanted.thin) == (last.shards, last.thin):
            return
        self._log(f"shards without gradients from run {first} on: {list(wanted.shards)}")
        before = self._quorum.state.message.idle_shards
        # Workers may have yet to do the runs that are kept.
        kept = self._rounds.kept_from
        since = max((one.run for one in before if one.run <= kept), default=0)
        needed = [one for one in before if since <= one.run < first]
        self._quorum.write(idle_shards=[*needed, wanted])

    def next_term(self, term: int) -> int | None:
        """Returns the term in which the first shard is to go on elsewhere; `None` if it stays.

        It leaves a thin link. When that has recovered it comes back, since the machine has no shard
        any more by which it could have a part.
        """
        self._look()
        good = set(self._standbys) - self._thin
        if term % self._num_standbys not in self._thin:
            good = self._have_been_thin - self._thin - set(self._standbys)
        later = range(term + 1, term + self._num_standbys)
        return next((t for t in later if t % self._num_standbys in good), None)

    def part(self, standby: int) -> float | None:
        """Returns which part of the gradients is added up at a place, if that is known."""
        if not self._standbys:
            return None
        idle = self._last.shards
        having = [p for shard, p in enumerate(self._standbys) if shard not in idle]
        return having.count(standby) / len(having)

    def restore(self) -> None:
        """Goes on from what was decided at another service."""
        self._thin = frozenset(self._last.thin)

    def _term_of_most(self, shard: int) -> int:
        """Returns the newest term in which a shard has gone on with most members.

        A place where it was for a moment, until others were cut off, is no such one.
        """
        terms = {w: t.terms[shard] for w, t in self._told.items() if shard < len(t.terms)}
        for term in sorted({*terms.values()}, reverse=True):
            if self._quorum.allows({w for w, t in terms.items() if t >= term}):
                return term
        return 0

    def elsewhere(self) -> list[int]:
        """Returns who has long been at another place of a shard than most, each one now and then.

        Such a worker had not reached the shard for a moment, and the others have stayed there.
        """
        now = self._clock()
        apart = [w for w, told in self._told.items() if list(told.terms[1:]) != self.terms[1:]]
        self._apart_since = {w: self._apart_since.get(w, now) for w in apart}
        late = [w for w, since in self._apart_since.items() if now - since > _APART_SECONDS]
        self._apart_since.update(dict.fromkeys(late, now))
        return late

    @property
    def _last(self) -> pb.IdleShards:
        return self._quorum.state.idle_shards() or pb.IdleShards()

    @property
    def _standbys(self) -> list[int]:
        return [term % self._num_standbys for term in self.terms]

    def _look(self) -> None:
        """Finds out what most workers say, if that may have changed."""
        if self._version == self._roster.version:
            return
        self._version = self._roster.version
        live = self._roster.live
        told = [self._told[worker] for worker in live if worker in self._told]
        if not told or not self.terms:
            return
        counts = collections.Counter(standby for one in told for standby in one.thin)
        # Whoever has not said anything yet may say what was so before.
        counts.update(dict.fromkeys(self._thin, len(live) - len(told)))
        self._thin = frozenset(standby for standby, n in counts.items() if 2 * n >= len(live))
        self._have_been_thin |= self._thin
        self._is_decided = False
