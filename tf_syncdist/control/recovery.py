"""Decides when an aggregator may take over a running job, and which results it must fetch first.

A result that any worker has received must not be recomputed (see docs/guarantees.md). So
each worker's snapshot lists the results that it holds, and the aggregator requests those that other
workers lack. The payloads stay with the driver.
"""

import itertools
from collections.abc import Collection, Mapping
from typing import NamedTuple

from tf_syncdist.control.actions import Send
from tf_syncdist.control.job_state import id_of, newest
from tf_syncdist.control.quorum import may_replace_members, may_take_over
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# How long a quorum waits for the remaining members, counted from the last arrival.
GRACE_SECONDS = 4.0
# How long a worker may take to send a result that was requested from it.
_FETCH_SECONDS = 20.0
# How long a minority waits for the next worker, and the coordinator for confirmations.
_QUORUM_SECONDS = 2.0

# The step, the all-reduce within it, and the slice.
ResultKey = tuple[int, int, int]


class RestorePlan(NamedTuple):
    """What an aggregator restores when its recovery is complete.

    Attributes:
        positions: The step of each worker whose steps count.
        all_reduces: The number of all-reduces in each completed step whose results were all
            fetched.
        results: The fetched results that belong to those steps or to the current one.
    """

    positions: dict[int, int]
    all_reduces: dict[int, int]
    results: list[ResultKey]


class _Proposal(NamedTuple):
    """The job state and the term that the coordinator has asked the workers to confirm."""

    state: pb.JobState
    term: int
    sent_at: float


class Recovery:
    """Collects the snapshots of a job's workers.

    Args:
        incarnations: The newest incarnation of each worker; the caller keeps it up to date.
        awaited: Workers that are waited for even if others report them lost.

    Attributes:
        snapshots: The snapshot of each connected worker that has one.
    """

    def __init__(
        self,
        config: ShardConfig,
        roster: Roster,
        incarnations: Mapping[int, int],
        awaited: frozenset[int],
        now: float,
    ) -> None:
        self._config, self._incarnations, self._awaited = config, incarnations, awaited
        self._roster = roster
        self.snapshots: dict[int, pb.WorkerSnapshot] = {}
        self._last_arrival_at = self._last_new_worker_at = now
        self._arrived: set[int] = set()
        self._disconnected: set[int] = set()
        self._reported_lost: set[int] = set()
        self._requested: dict[ResultKey, int] = {}
        self._fetched: set[ResultKey] = set()
        self._overdue: set[tuple[int, ResultKey]] = set()
        # How many results of collectives each worker has announced, but not yet uploaded.
        self._missing_collectives: dict[int, int] = {}
        self._fetching_since: float | None = None
        self._proposal: _Proposal | None = None
        self._confirmed: set[int] = set()

    @property
    def state(self) -> pb.JobState:
        """The newest job state that any connected worker holds."""
        return newest(snapshot.state for snapshot in self.snapshots.values())

    # Events.

    def add(self, hello: pb.Hello, now: float) -> None:
        """Records a worker that has connected. A new incarnation has no snapshot."""
        worker = hello.worker
        self.remove(worker)
        if not hello.HasField("snapshot"):
            return
        self.snapshots[worker] = hello.snapshot
        # Without these results, a call that a restarted worker replays would count as skipped by
        # the others. In a failover, they precede the worker's confirmation anyway.
        if not self._config.can_fail_over:
            self._missing_collectives[worker] = hello.snapshot.stored_collectives
        self._reported_lost.update(hello.lost)
        self._last_arrival_at = now
        # A worker that reconnects again and again must not keep a minority waiting forever.
        if worker not in self._arrived:
            self._arrived.add(worker)
            self._last_new_worker_at = now

    def remove(self, worker: int) -> None:
        """Drops a disconnected worker's snapshot, takeover vote and pending result requests."""
        self.snapshots.pop(worker, None)
        self._missing_collectives.pop(worker, None)
        self._confirmed.discard(worker)
        self._disconnected.add(worker)
        self._requested = {key: w for key, w in self._requested.items() if w != worker}

    def on_job_state(self, worker: int, state: pb.JobState) -> None:
        """Records a worker's current job metadata, which may be its vote for the takeover."""
        if worker not in self.snapshots:
            return
        if self.snapshots[worker].state != state:
            # The quorum may hold the previous state. If that changed in place, the votes for it
            # would count for the new one.
            snapshot = pb.WorkerSnapshot()
            snapshot.CopyFrom(self.snapshots[worker])
            snapshot.state.CopyFrom(state)
            self.snapshots[worker] = snapshot
        if self._proposal is not None and id_of(state) == id_of(self._proposal.state):
            self._confirmed.add(worker)
        # The coordinator's membership overrides what single workers have reported.
        self._reported_lost.difference_update(state.members)

    def on_result(self, worker: int, key: ResultKey) -> bool:
        """Marks an all-reduce result as fetched; returns `False` if unrequested or a duplicate."""
        if self._requested.get(key) != worker or key in self._fetched:
            return False
        self._fetched.add(key)
        return True

    def on_collective_result(self, worker: int) -> None:
        """Counts the complete upload of a result that the worker's snapshot has announced."""
        if self._missing_collectives.get(worker):
            self._missing_collectives[worker] -= 1

    # Decisions.

    def advance(self, term: int, now: float) -> tuple[list[Send], bool]:
        """Returns the requests to send next, and whether the aggregator may take over now."""
        if not self._valid_snapshots() or not self._has_quorum():
            return [], False
        if self._fetching_since is None:
            if self._missing_members() and now - self._last_arrival_at < GRACE_SECONDS:
                return [], False
            self._fetching_since = now
        if now - self._fetching_since > _FETCH_SECONDS:
            self._drop_overdue_requests()
            self._fetching_since = now
        requests = self._request_results()
        if not self._requested.keys() <= self._fetched or any(self._missing_collectives.values()):
            return requests, False
        if self._config.can_fail_over and self._config.is_coordinator:
            requests += self._propose(self.next_term(term), now)
        return requests, self._is_confirmed()

    def has_timed_out(self, now: float) -> bool:
        """Returns whether the connected workers should try another standby."""
        scale, proposal = self._config.timer_scale, self._proposal
        if self._has_quorum():
            is_late = proposal is not None and now - proposal.sent_at > scale * _QUORUM_SECONDS
            return is_late and not self._is_confirmed()
        patience = GRACE_SECONDS if self._must_wait_for_members() else _QUORUM_SECONDS
        return now - self._last_new_worker_at > scale * patience

    def next_term(self, term: int) -> int:
        """Returns the first leadership term, at least `term`, in which this standby may serve."""
        # Another coordinator may have written a state in any term that a worker has accepted.
        highest = max(self.state.term, *(snapshot.term for snapshot in self.snapshots.values()))
        if not self._config.is_coordinator or term > highest:
            return term
        cycle = self._config.num_standbys
        return term + cycle * ((highest - term) // cycle + 1)

    def relies_on_all_workers(self) -> bool:
        """Returns whether the takeover lacks a quorum and relies on all members' presence."""
        connected = self._roster.connected
        has_all = may_replace_members(connected, self.state, self._incarnations, self._config)
        return has_all and not self._is_quorum(connected)

    def plan(self) -> RestorePlan:
        """Returns what to restore, once `advance` has allowed the takeover."""
        current, completed = self._current_step(), self._completed_steps()
        lacking = {step for step, _, _ in self._holders().keys() - self._fetched}
        first = max((step + 1 for step in lacking if step in completed), default=0)
        all_reduces = {step: count for step, count in completed.items() if step >= first}
        results = [
            key for key in sorted(self._fetched) if key[0] == current or key[0] in all_reduces
        ]
        positions = {w: snapshot.step for w, snapshot in sorted(self._valid_snapshots().items())}
        return RestorePlan(positions, all_reduces, results)

    # The quorum.

    def _is_quorum(self, workers: Collection[int]) -> bool:
        # With `ps` tasks, the other half may still be training at the previous service.
        half = False if self._config.has_ps else None
        return may_take_over(workers, self.state, half, self._incarnations)

    def _has_quorum(self) -> bool:
        if not self._config.can_fail_over:
            return True
        is_enough = self.relies_on_all_workers() or self._is_quorum(self._roster.connected)
        return is_enough and not self._must_wait_for_members()

    def _missing_members(self) -> set[int]:
        """Returns the members that are neither connected nor known to be lost."""
        state = self.state
        lost = (self._disconnected | self._reported_lost) - self._awaited
        return {*state.members, *state.before, *self._awaited}.difference(
            self._roster.connected, lost
        )

    def _must_wait_for_members(self) -> bool:
        """Returns whether missing members may hold a result from the previous service."""
        is_minority = 2 * len(self._roster.connected) <= self._config.num_workers
        return not self._config.is_coordinator and is_minority and bool(self._missing_members())

    def _propose(self, term: int, now: float) -> list[Send]:
        """Asks the workers to confirm the takeover: some may have returned to the old service."""
        state, last = self.state, self._proposal
        if last is not None and (last.state, last.term) == (state, term):
            return []
        self._proposal = _Proposal(pb.JobState(), term, now)
        self._proposal.state.CopyFrom(state)
        self._confirmed.clear()
        messages = pb.ToWorker(next_term=term), pb.ToWorker(state=state)
        return [Send(worker, message) for worker in self.snapshots for message in messages]

    def _is_confirmed(self) -> bool:
        if self._proposal is None:
            return True
        unconfirmed = self.snapshots.keys() - self._confirmed
        if not unconfirmed and self.relies_on_all_workers():
            return True
        return self._is_quorum(self._roster.connected - unconfirmed)

    # Results.

    def _valid_snapshots(self) -> dict[int, pb.WorkerSnapshot]:
        """Returns the snapshots of the workers whose steps have not been invalidated."""
        return {worker: one for worker, one in self.snapshots.items() if not one.is_void}

    def _current_step(self) -> int:
        return max(snapshot.step for snapshot in self._valid_snapshots().values())

    def _completed_steps(self) -> dict[int, int]:
        """Maps each completed step that a lagging worker must replay to its all-reduce count."""
        snapshots = self._valid_snapshots().values()
        done = {held.step: held.all_reduces for one in snapshots for held in one.held if held.done}
        slowest = min(snapshot.step for snapshot in snapshots)
        first = current = self._current_step()
        while first - 1 in done and first > slowest:
            first -= 1
        return {step: done[step] for step in range(first, current)}

    def _holders(self) -> dict[ResultKey, set[int]]:
        """Maps each all-reduce result that recovery needs to the workers that can send it."""
        current, completed = self._current_step(), self._completed_steps()
        holders: dict[ResultKey, set[int]] = {}
        for worker, snapshot in self._valid_snapshots().items():
            # A worker that has not completed a step may hold results of an aborted attempt at it.
            steps = (
                h for h in snapshot.held if h.step == current or (h.done and h.step in completed)
            )
            for key in ((held.step, s.all_reduce, s.slice) for held in steps for s in held.slices):
                workers = holders.setdefault(key, set())
                if (worker, key) not in self._overdue:
                    workers.add(worker)
        return holders

    def _request_results(self) -> list[Send]:
        """Spreads the requests for missing results over the workers that hold them."""
        requests = []
        turns = itertools.cycle(sorted(self.snapshots))
        for key, holders in sorted(self._holders().items()):
            if holders and key not in self._requested and key not in self._fetched:
                holder = self._requested[key] = next(w for w in turns if w in holders)
                wanted = pb.WantResult(step=key[0], all_reduce=key[1], slice=key[2])
                requests.append(Send(holder, pb.ToWorker(want_result=wanted)))
        return requests

    def _drop_overdue_requests(self) -> None:
        self._missing_collectives.clear()
        for key in self._requested.keys() - self._fetched:
            self._overdue.add((self._requested.pop(key), key))
