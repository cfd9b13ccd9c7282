"""Who is there. Pure."""

import enum
from collections.abc import Collection


class Presence(enum.Enum):
    EXPECTED = "It has not come yet, and is waited for."
    HERE = "It takes part."
    AWAY = "Its stream broke, and it may come back to where it was."
    DONE = "It has said goodbye, and can still be asked for its state."
    LEFT = "It comes back as a new process, if at all."


class Roster:
    """Knows of every worker where it is, whether it is heard of, and whether it has a state.

    Everything that depends on who is there asks this, and keeps no account of its own.

    Attributes:
        version: Grows whenever something changes.
        present: The workers that take part, or are expected.
        away: Those that may come back to where they were.
        reading: Both: those for which results are kept.
        connected: Those that have a stream.
        here: Of these, those that are not silent.
        live: The present ones that are not silent.
        settled: Of the live ones, those that are not new processes without a state.
        behind: Those that have come back late, until they take part in a run or get a state.
        counted: The live ones, and the members without whom most others have not agreed to go on.
        awaited: Of the live ones, those that a round can count on.
        needed: Of the counted ones, those that a round waits for.
        there: Those that count for `min_workers`. Who keeps its values back is there, and so is who
            waits for a state: it can have one only when the round is over. Who has one may have no
            input for the round.
        done: Those that have said goodbye and are connected. They still decide with the others.
        voting: Both: those that decide who goes on without whom.
        givers: Those that have a state to give. Also who has said goodbye gives it.
    """

    def __init__(self, num_workers: int) -> None:
        self.version = 0
        self._presences = [Presence.EXPECTED] * num_workers
        self._silent: set[int] = set()
        self._members: frozenset[int] = frozenset()
        # Workers that catch up with the others and are not waited for meanwhile. Some of them have
        # no state yet and will ask for another's, and some have asked.
        self._suspended: set[int] = set()
        self._stateless: set[int] = set()
        self._asking: set[int] = set()
        self.behind: set[int] = set()
        self._change()

    # Coming and going.

    def connect(self, worker: int) -> None:
        """Takes note that a worker has opened a stream, perhaps in place of another one."""
        self._silent.discard(worker)
        self._move(worker, Presence.HERE)

    def lose(self, worker: int) -> None:
        """Takes note that a worker's stream is gone."""
        self._silent.discard(worker)
        self._asking.discard(worker)
        self._move(worker, Presence.AWAY if worker in self.present else Presence.LEFT)

    def leave(self, worker: int) -> None:
        """Takes note that a worker has said goodbye, or that nobody expects it any more."""
        self._move(worker, Presence.DONE if worker in self.connected else Presence.LEFT)

    def silence(self, workers: Collection[int]) -> None:
        """Takes note of which workers nothing is heard, and of all others something."""
        self._silent = set(workers)
        self._change()

    def bind(self, members: frozenset[int]) -> None:
        """Counts members also while nothing is heard of them; see `Quorum`."""
        if members != self._members:
            self._members = members
            self._change()

    def describe(self) -> list[str]:
        """Returns where each worker is, in a word or two for a human."""
        found = [presence.name.lower() for presence in self._presences]
        for worker in self.live & self._suspended:
            found[worker] = "catching up"
        for worker in self.connected - self.here:
            found[worker] = "silent"
        return found

    # Having a state.

    def begin(self, worker: int, is_new: bool, is_behind: bool = False) -> None:
        """Takes note that a worker goes on, perhaps as a process that has no state yet.

        One that is behind may not have found all shards yet, so it is not waited for either.
        """
        if is_new or is_behind:
            self._suspended.add(worker)
            self.behind.add(worker)
        if is_new:
            # It may have asked already, while the service collected what the others know.
            self._stateless.add(worker)
        else:
            # It asks again for what it still waits for.
            self._asking.discard(worker)
        self._change()

    def suspend(self, worker: int) -> None:
        """Takes note that a worker waits for another's state."""
        self._suspended.add(worker)
        self._asking.add(worker)
        self._change()

    def resume(self, worker: int) -> None:
        """Takes note that a worker has another's state, and catches up with the others."""
        self._stateless.discard(worker)
        self.behind.discard(worker)
        self._asking.discard(worker)
        self._change()

    def take_part(self, worker: int) -> None:
        """Takes note that a worker was heard of in a round.

        Of one that waits for a state this says nothing: it had sent that before it asked. Whoever
        waited for it could not give the state that it waits for.
        """
        if worker in self._suspended and worker not in self._asking:
            self._suspended.discard(worker)
            self.resume(worker)

    # How.

    def _move(self, worker: int, presence: Presence) -> None:
        self._presences[worker] = presence
        self._change()

    def _at(self, *presences: Presence) -> frozenset[int]:
        return frozenset(w for w, presence in enumerate(self._presences) if presence in presences)

    def _change(self) -> None:
        self.version += 1
        self.present = self._at(Presence.EXPECTED, Presence.HERE)
        self.away = self._at(Presence.AWAY)
        self.reading = self.present | self.away
        self.connected = self._at(Presence.HERE, Presence.DONE)
        self.here = self.connected - self._silent
        self.live = self.present - self._silent
        self.settled = self.live - self._stateless
        self.done = self._at(Presence.DONE)
        self.counted = self.live | (self._members - self.done)
        self.awaited = self.live - self._suspended
        self.needed = self.counted - self._suspended
        self.there = self.settled | (self.live & self._asking)
        self.voting = self.there | (self.done - self._silent)
        # The variables of who waits for another's are not those of the run that it is in.
        self.givers = self.here - self._stateless - self._asking
