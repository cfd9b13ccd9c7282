"""Tracks the connection state and liveness of each worker. No I/O, clocks or locks."""

import enum
from collections.abc import Collection


class Presence(enum.Enum):
    EXPECTED = "The job is waiting for the worker's first connection."
    HERE = "The worker is connected."
    AWAY = "The worker's stream broke; it may reconnect and resume at its step."
    DONE = "The worker has left gracefully, but can still serve its training state."
    LEFT = "The worker can rejoin only as a new process."


class Roster:
    """Tracks whether each worker is connected, is responsive and has a valid training state.

    Other components query the roster instead of tracking workers themselves.

    Attributes:
        version: Incremented on every change.
        expected: Workers that take part in training or are expected to connect.
        disconnected: Disconnected workers that may resume at their step.
        needs_results: `expected` and `disconnected`: the workers for which results are kept.
        connected: Workers with an open stream.
        responsive: Connected workers that have not missed their heartbeats.
        live: Expected workers that have not missed their heartbeats.
        has_state: Live workers, except new processes without a training state.
        behind: Workers that rejoined late, until they take part in a round or restore from a peer.
        counted: Live workers, plus members that a majority has not yet agreed to evict.
        catching_up: Live workers that do not train yet, such as one that has been restarted.
        awaited: Live workers that are not catching up.
        needed: Counted workers that a round waits for.
        counts_for_minimum: Workers that count toward `min_workers`. This includes workers that
            withhold their gradients, have no input for the round, or await a state transfer (which
            is possible only after the round).
        done: Workers that have left gracefully but are still connected. They still vote.
        voting: `counts_for_minimum` and the responsive part of `done`: the voters on membership
            changes.
        state_sources: Workers that can be the source of a state transfer, including those in
            `done`.
    """

    def __init__(self, num_workers: int) -> None:
        self.version = 0
        self._presences = [Presence.EXPECTED] * num_workers
        self._silent: set[int] = set()
        self._members: frozenset[int] = frozenset()
        # Workers that are catching up, for which rounds do not wait. Some have no training state
        # yet (`_stateless`), and some have requested it from a peer (`_asking`).
        self._suspended: set[int] = set()
        self._stateless: set[int] = set()
        self._asking: set[int] = set()
        self.behind: set[int] = set()
        self._change()

    # Connections and liveness.

    def connect(self, worker: int) -> None:
        """Marks a worker as connected and responsive after it has opened a new stream."""
        self._silent.discard(worker)
        self._move(worker, Presence.HERE)

    def lose(self, worker: int) -> None:
        """Marks a worker as disconnected after its stream has ended."""
        self._silent.discard(worker)
        self._asking.discard(worker)
        self._move(worker, Presence.AWAY if worker in self.expected else Presence.LEFT)

    def leave(self, worker: int) -> None:
        """Marks a worker as having left the job, either gracefully or by eviction."""
        self._move(worker, Presence.DONE if worker in self.connected else Presence.LEFT)

    def silence(self, workers: Collection[int]) -> None:
        """Marks `workers` as unresponsive, and all other workers as responsive."""
        self._silent = set(workers)
        self._change()

    def bind(self, members: frozenset[int]) -> None:
        """Sets the quorum's members, which rounds count even while they are unresponsive."""
        if members != self._members:
            self._members = members
            self._change()

    def describe(self) -> list[str]:
        """Returns a short status label for each worker, such as "catching up"."""
        found = [presence.name.lower() for presence in self._presences]
        for worker in self.catching_up:
            found[worker] = "catching up"
        for worker in self.connected - self.responsive:
            found[worker] = "silent"
        return found

    # Training state.

    def begin(self, worker: int, is_new: bool, is_behind: bool = False) -> None:
        """Records that a worker starts or resumes; `is_new` means it has no training state yet.

        Rounds do not wait for a new worker, nor for one that `is_behind`, which may not have found
        all shards yet.
        """
        if is_new or is_behind:
            self._suspended.add(worker)
            self.behind.add(worker)
        if is_new:
            # Keep `_asking`: the worker may have requested a state during the aggregator's
            # recovery.
            self._stateless.add(worker)
        else:
            # The worker repeats any request that is still pending.
            self._asking.discard(worker)
        self._change()

    def suspend(self, worker: int) -> None:
        """Stops waiting for a worker in rounds while it restores its state from a peer."""
        self._suspended.add(worker)
        self._asking.add(worker)
        self._change()

    def resume(self, worker: int) -> None:
        """Records that a worker has restored its state from a peer and is catching up."""
        self._stateless.discard(worker)
        self.behind.discard(worker)
        self._asking.discard(worker)
        self._change()

    def take_part(self, worker: int) -> None:
        """Marks a worker as caught up because it has taken part in a round.

        This does not apply to a worker that awaits a state transfer, whose message predates its
        request. A peer that waited for that worker could never send it the state.
        """
        if worker in self._suspended and worker not in self._asking:
            self._suspended.discard(worker)
            self.resume(worker)

    # Helpers.

    def _move(self, worker: int, presence: Presence) -> None:
        self._presences[worker] = presence
        self._change()

    def _at(self, *presences: Presence) -> frozenset[int]:
        return frozenset(w for w, presence in enumerate(self._presences) if presence in presences)

    def _change(self) -> None:
        self.version += 1
        self.expected = self._at(Presence.EXPECTED, Presence.HERE)
        self.disconnected = self._at(Presence.AWAY)
        self.needs_results = self.expected | self.disconnected
        self.connected = self._at(Presence.HERE, Presence.DONE)
        self.responsive = self.connected - self._silent
        self.live = self.expected - self._silent
        self.has_state = self.live - self._stateless
        self.done = self._at(Presence.DONE)
        self.counted = self.live | (self._members - self.done)
        self.catching_up = self.live & self._suspended
        self.awaited = self.live - self._suspended
        self.needed = self.counted - self._suspended
        self.counts_for_minimum = self.has_state | (self.live & self._asking)
        self.voting = self.counts_for_minimum | (self.done - self._silent)
        # A worker that awaits a state transfer has variables that do not match its step.
        self.state_sources = self.responsive - self._stateless - self._asking
