"""Decides when a job starts, who its members are, and which slot a joining worker gets."""

import collections
import math
from collections.abc import Collection, Sequence

from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# How long an elastic job that has enough workers waits for the others before it starts.
_START_GRACE_SECONDS = 3.0

# How long an offered worker slot stays reserved, so that two joining workers never get the same.
_RESERVATION_SECONDS = 30.0

# At the end of a job, departures are published when they add up to this fraction of the members.
_DEPARTURE_FRACTION = 0.25

# Maximum number of superseded incarnations that are remembered and rejected.
_MAX_SUPERSEDED = 10_000


class ShardMembership:
    """Turns changes of the roster into proposals to the quorum. Only the coordinator proposes."""

    def __init__(self, config: ShardConfig, quorum: Quorum, roster: Roster) -> None:
        self._config, self._quorum, self._roster = config, quorum, roster
        self._has_min_workers_since = math.inf
        self._reserved_at: dict[int, float] = {}
        self._superseded: collections.deque[tuple[int, int]] = collections.deque(
            maxlen=_MAX_SUPERSEDED
        )
        # Where each gossip worker serves its model.
        self._model_addresses: dict[int, str] = {}

    @property
    def never_connected(self) -> set[int]:
        return set(range(self._config.num_workers)) - self._quorum.processes.keys()

    @property
    def has_quorum(self) -> bool:
        """Whether so many workers are connected that the job cannot be running elsewhere."""
        roster = self._roster
        active = roster.counts_for_minimum if self._config.has_rounds else roster.live
        # Gossip workers continue without a quorum.
        return self._config.is_gossip or self._quorum.allows(active | roster.done)

    def is_current(self, worker: int, incarnation: int) -> bool:
        """Returns whether this is the incarnation of a worker that connected last."""
        return self._quorum.processes.get(worker) == incarnation

    def is_superseded(self, worker: int, incarnation: int) -> bool:
        return (worker, incarnation) in self._superseded

    def admit(self, hello: pb.Hello) -> bool:
        """Registers a worker's incarnation; returns whether it has been connected before."""
        worker, incarnation = hello.worker, hello.incarnation
        previous = self._quorum.processes.get(worker)
        if previous is not None and previous != incarnation:
            self._superseded.append((worker, previous))
        self._quorum.enter(worker, incarnation)
        self._model_addresses[worker] = hello.serves
        if self._reserved_at.pop(worker, None) is not None:
            # The slot is free again as soon as this worker leaves.
            self._quorum.write(offered=self._reserved_at)
        return previous == incarnation

    # Start and takeover.

    def may_start(self, now: float) -> bool:
        """Returns whether all workers are connected for which a new job waits."""
        config, connected = self._config, self._roster.connected
        # The other shards of an elastic job start from snapshots, which joining workers lack.
        has_enough = config.is_elastic and config.is_coordinator
        has_enough = has_enough and len(connected) >= config.min_workers and self._is_unique()
        since = min(self._has_min_workers_since, now) if has_enough else math.inf
        self._has_min_workers_since = since
        # If the coordinator can fail over, a worker that has left may be at another standby.
        needs_all_at_once = config.is_coordinator and config.can_fail_over
        has_all = len(connected) == config.num_workers or not needs_all_at_once
        return (has_all and not self.never_connected) or now - since >= _START_GRACE_SECONDS

    def start(self, wall_time: float) -> None:
        """Makes the connected workers the first members."""
        connected = self._roster.connected
        for worker in self.never_connected:
            self._roster.leave(worker)
        if self._config.is_coordinator:
            self._quorum.begin(connected, wall_time)

    def restore(self, state: pb.JobState, term: int, has_all: bool, now: float) -> None:
        """Restores the members and the reserved worker slots from recovered job metadata.

        See `Quorum.restore` for `has_all`.
        """
        is_coordinator = self._config.is_coordinator
        self._quorum.restore(state, term if is_coordinator else None, has_all)
        if is_coordinator:
            reserved = [slot for slot in state.offered if slot not in self._roster.connected]
            self._reserved_at = dict.fromkeys(reserved, now)
            self._quorum.write(offered=reserved)
        self._wait_for_members()

    def _is_unique(self) -> bool:
        """Returns whether this is the only service that can start the job.

        Without `ps` tasks, that is the aggregator to which worker 0 is connected.
        """
        return self._config.has_ps or 0 in self._roster.connected

    # Changes.

    def publish_partners(self) -> None:
        """Writes the addresses of the responsive gossip workers into the job state."""
        roster = self._roster
        self._quorum.write(
            partners=[
                pb.Partner(worker=worker, address=address, is_done=worker not in roster.expected)
                for worker, address in sorted(self._model_addresses.items())
                if address and worker in roster.responsive
            ]
        )

    def propose(self, shard_terms: Sequence[int]) -> None:
        """Proposes the up-to-date workers as the members, and publishes each shard's term."""
        roster = self._roster
        # A new incarnation needs a training state first. A worker that is behind must catch up, or
        # it could take the job back to its own step when the others are lost.
        up_to_date = roster.has_state - (roster.behind - self._quorum.members)
        active = up_to_date if self._config.has_rounds else roster.live
        # A refused worker stays connected, but must be neither awaited nor the chief.
        members = active | (roster.done - (self._quorum.left & self._quorum.state.faults.keys()))
        if self._can_defer(members):
            self._quorum.write(terms=shard_terms)
        else:
            self._quorum.propose(members, shard_terms)
        self._wait_for_members()

    def _can_defer(self, members: frozenset[int]) -> bool:
        """Returns whether a membership update can wait: it only removes a few finished workers.

        One job state per departure would send N * N * N bytes at the end of a job.
        """
        state = self._quorum.state
        if state.job_over is None or state.message.before or not members < state.members:
            return False
        departed = state.members - members
        return departed <= self._quorum.left and len(departed) < _DEPARTURE_FRACTION * len(members)

    def _wait_for_members(self) -> None:
        """Makes rounds wait for every member until a quorum has agreed to evict it."""
        if self._config.is_coordinator and self._config.can_fail_over:
            self._roster.bind(self._quorum.members)

    def reserve_slot(self, has_started: bool, returning: Collection[int], now: float) -> int | None:
        """Reserves a free slot of an elastic job for a joining worker, if there is one.

        Args:
            returning: Workers that have just disconnected, and keep their slots.
        """
        config, quorum, connected = self._config, self._quorum, self._roster.connected
        # Otherwise the job may be running on another aggregator, which has given the slots away.
        is_in_charge = quorum.allows(connected) if has_started else self._is_unique()
        if not (config.is_coordinator and config.is_elastic and is_in_charge):
            return None
        self._reserved_at = {
            slot: at for slot, at in self._reserved_at.items() if now - at <= _RESERVATION_SECONDS
        }
        members = quorum.state.members if has_started else frozenset()
        taken = connected | members | (set(returning) - quorum.left) | self._reserved_at.keys()
        free = set(range(config.num_named_workers, config.num_workers)) - taken
        if not free:
            return None
        slot = min(free)
        self._reserved_at[slot] = now
        quorum.write(offered=self._reserved_at)
        return slot
