"""Shard failover on an aggregator: the driver of `control/lifecycle.py`.

It connects the pure control plane to the streams and the clock, keeps the payloads that a recovery
fetches, and applies the actions of the state machine. The job's lock guards it.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tf_syncdist.aggregation.coordination.collective_host import CollectiveHost
from tf_syncdist.aggregation.reduce.contributions import slice_of
from tf_syncdist.aggregation.reduce.delivery import Delivery
from tf_syncdist.aggregation.rounds.round_events import Outcome, SliceKey
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import raise_if, refused
from tf_syncdist.control import admission
from tf_syncdist.control.actions import (
    AggregatorAction,
    HandOver,
    Log,
    Reason,
    Reject,
    Rejection,
    Send,
    StepDown,
)
from tf_syncdist.control.failure_detector import FailureDetector
from tf_syncdist.control.job_identity import HostedJob, JobArbiter, JobMatch, is_leftover
from tf_syncdist.control.job_state import PendingAcks, id_of
from tf_syncdist.control.lifecycle import Phase, ShardLifecycle
from tf_syncdist.control.membership import ShardMembership
from tf_syncdist.control.placement import Placement
from tf_syncdist.control.recovery import ResultKey
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.chunks import ChunkAssembler
from tf_syncdist.transport.collectives.description import Key
from tf_syncdist.transport.collectives.result_store import StoredResult
from tf_syncdist.transport.wire import messages


class ShardHistory(NamedTuple):
    """What a shard's life cycle inherits from the previous one in the same process.

    Attributes:
        standby_since: When the process started, in seconds since 1970.
        awaited: See `ShardLifecycle.awaited`.
        newest_start: See `JobArbiter.newest_start`.
    """

    standby_since: float
    awaited: frozenset[int] = frozenset()
    newest_start: float = 0.0


class Leadership(JobPart):
    """The control plane of one shard on this aggregator.

    Attributes:
        finished: Set when the job has ended on this aggregator.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(
            state=self._on_state,
            state_ack=self._on_state_ack,
            stored_result=self._on_stored_result,
            stored_collective=self._on_stored_collective,
        )
        config, quorum, roster = shard.config, self._quorum, self._roster
        self.lifecycle = ShardLifecycle(config, quorum, roster, self._hello.term)
        self.detector = FailureDetector(config, roster)
        self.membership = ShardMembership(config, quorum, roster)
        self.placement = Placement(config, quorum, roster)
        self._admission = admission.Admission(config, self.membership, quorum, roster)
        self._arbiter = JobArbiter()
        self._pending_acks = PendingAcks()
        self.finished = threading.Event()
        self._standby_since, self._created_at = math.inf, time.time()
        self._results: dict[ResultKey, tuple[pb.Result, memoryview]] = {}
        self._collective_results: dict[Key, StoredResult] = {}
        self._uploads: dict[int, ChunkAssembler] = {}
        self._restore_late: Callable[[StoredResult], None] | None = None

    def inherit(self, history: ShardHistory) -> None:
        """Restores the state kept across a shard reset; call it before any worker joins."""
        self._standby_since = history.standby_since
        self.lifecycle.inherit(history.awaited)
        self._arbiter = JobArbiter(history.newest_start)

    def apply(self, actions: Iterable[AggregatorAction]) -> None:
        """Carries out the actions of a state machine; raises a `Refused` for `Reject`."""
        for action in actions:
            if isinstance(action, Send):
                self._streams.tell(action.worker, action.message)
            elif isinstance(action, Log):
                self._log(action.text)
            elif isinstance(action, StepDown):
                for outbox in self._streams.values():
                    outbox.close(refused(action.rejection))
            elif isinstance(action, HandOver):
                self._quorum.write(terms=action.terms)
                last_message = messages.encode(pb.ToWorker(state=self._quorum.state.message))
                for outbox in self._streams.values():
                    outbox.end(last_message)
            elif isinstance(action, Reject):
                raise refused(action.rejection)
            else:
                self.finished.set()

    # Queries.

    @property
    def history(self) -> ShardHistory:
        """The start times and awaited workers that this shard keeps across an in-process reset."""
        return ShardHistory(self._standby_since, self.lifecycle.awaited, self._arbiter.newest_start)

    @property
    def recovery_time(self) -> float:
        """The current time for the deadlines of a recovery, which exclude this process' stalls."""
        return self.detector.running_time(self._clock())

    @property
    def introduction(self) -> str:
        """Describes the job to a process that has connected to it by mistake."""
        began = time.gmtime(self._quorum.state.message.began_at or self._created_at)
        return (
            f"A job of {self._hello.num_workers} workers has been running at this address since "
            f"{time.strftime('%Y-%m-%d %H:%M:%S', began)} UTC. To run a second job, assign its "
            "tasks other ports in TF_CONFIG."
        )

    @property
    def _hosted(self) -> HostedJob:
        lifecycle, is_new = self.lifecycle, not self._hello.HasField("snapshot")
        return HostedJob(lifecycle.job_state, lifecycle.has_served, bool(self._streams), is_new)

    def advertised_term(self, job_seed: int | None) -> tuple[int, bool] | None:
        """Returns `(term, is_serving)` for a worker's leader-discovery probe.

        `is_serving` is false while this aggregator is still waiting for workers. Returns `None` if
        the worker should not connect to this aggregator. Acquires the lock.

        Args:
            job_seed: The probing worker's job; 0 if it has joined none, `None` if no worker asks.
        """
        with self._lock:
            lifecycle = self.lifecycle
            if lifecycle.is_frozen or (job_seed and self._hosted.is_other_than(job_seed)):
                return None
            if lifecycle.has_served and self.membership.has_quorum:
                return lifecycle.term, True
            if job_seed == 0 and self._has_majority_of_workers:
                # Without a quorum, the job needs this new incarnation, which may be waiting in a
                # higher term for a job that will never form there.
                return lifecycle.term, True
            # Workers must find each other before the start, and members their new incarnations.
            is_gathering = self.shard.config.is_coordinator or not lifecycle.has_served
            return (lifecycle.term, False) if is_gathering and self._streams else None

    @property
    def _has_majority_of_workers(self) -> bool:
        """Whether this coordinator has a job, and a majority or all but one of its workers."""
        has_job = self.shard.config.is_coordinator and self.lifecycle.has_served
        workers = self._hello.num_workers
        return has_job and len(self._streams) >= min(workers - 1, workers // 2 + 1)

    # Admission.

    def check(self, hello: pb.Hello) -> None:
        """Raises a `Refused` unless a worker may join. A rejected worker leaves no trace."""
        if self.finished.is_set():
            # The worker would be the only remaining member, and continue alone.
            raise refused(Rejection(Reason.MOVED, "The job has ended on this aggregator."))
        if self.lifecycle.is_frozen:
            raise refused(
                Rejection(Reason.RETRY, "The aggregator has just stepped down. Try again.")
            )
        rejection = admission.check_hello(hello, messages.PROTOCOL)
        rejection = rejection or self._check_job(hello) or self._check_slot(hello)
        if rejection is not None:
            raise refused(rejection._replace(details=f"{rejection.details} {self.introduction}"))

    def reject_leftover(self, hello: pb.Hello) -> None:
        """Raises a `Refused` if a worker of an older job asks this process for another shard.

        Takes the lock itself.
        """
        with self._lock:
            is_running = self.lifecycle.has_served and not self.lifecycle.is_frozen
            if is_running and is_leftover(self._hosted, hello):
                raise_if(admission.rejection_for(JobMatch.LEFTOVER, hello.worker))

    def _check_job(self, hello: pb.Hello) -> Rejection | None:
        mismatch = admission.option_mismatch(hello, self._hello)
        match = self._arbiter.match(self._hosted, hello, has_same_options=not mismatch)
        if match is JobMatch.REPLACES:
            self.apply(self.lifecycle.on_other_job())
        return admission.rejection_for(match, hello.worker, mismatch)

    def _check_slot(self, hello: pb.Hello) -> Rejection | None:
        # A job that began while this process was a standby cannot be a leftover from before it.
        is_running = hello.snapshot.state.began_at > self._standby_since
        has_priority = is_running and self.lifecycle.job_state is None
        return self._admission.check_slot(hello, self.lifecycle.has_served, has_priority)

    def compare_snapshot(self, hello: pb.Hello) -> bool:
        """Checks a joining worker's term and snapshot; returns whether its steps are stale."""
        lifecycle = self.lifecycle
        if lifecycle.phase is not Phase.SERVING:
            self.apply(lifecycle.on_early_hello(hello, self.recovery_time))
            return False
        if not hello.HasField("snapshot"):
            return False
        actions, is_stale = lifecycle.on_rejoin(
            hello, self.shard.aggregator_id, self._rounds.runs_over
        )
        self.apply(actions)
        return is_stale

    # Start and membership.

    def start_if_ready(self) -> bool:
        """Starts a new job if its workers are connected; returns whether it has just done so."""
        if self.lifecycle.phase is not Phase.FORMING or not self.membership.may_start(
            self._clock()
        ):
            return False
        self.lifecycle.on_workers_ready()
        self.membership.start(time.time())
        return True

    def update_membership(self) -> None:
        """Lets the coordinator propose the current members, if they have changed."""
        if self.shard.config.is_coordinator:
            self.membership.publish_partners()
            if self.lifecycle.has_served:
                self.membership.propose(self.placement.update_terms())

    def _on_state_ack(self, worker: int, ack: pb.StateId, *_: object) -> None:
        """Counts a worker's acknowledgement of job metadata, fetching it first if unknown."""
        known = self.lifecycle.job_state or self._quorum.state.message
        is_outdated = (ack.term, ack.number) < (known.term, known.number)
        if ack == id_of(known):
            self._pending_acks.remove(worker)
            self._count_vote(worker, known)
        elif is_outdated and self.lifecycle.recovery is None:
            self._pending_acks.remove(worker)
        # A recovery needs every worker's state, because it may lose the holder of the newest one.
        elif self._pending_acks.add(worker, ack):
            self._streams.tell(worker, pb.ToWorker(want_state=ack))

    def _on_state(self, worker: int, state: pb.JobState, *_: object) -> None:
        raise_if(admission.check_job_state(state, self._hello.num_workers))
        self._pending_acks.remove(worker)
        for voter in (worker, *self._pending_acks.resolve(state)):
            self._count_vote(voter, state)

    def request_missing_states(self) -> None:
        for worker, ack in self._pending_acks.retry():
            self._streams.tell(worker, pb.ToWorker(want_state=ack))

    def forget_stream(self, worker: int) -> None:
        """Drops a disconnected worker's pending acknowledgement of the job metadata."""
        self._pending_acks.remove(worker)

    def _count_vote(self, worker: int, state: pb.JobState) -> None:
        lifecycle = self.lifecycle
        if lifecycle.recovery is not None:
            lifecycle.recovery.on_job_state(worker, state)
        elif lifecycle.has_served:
            self.apply(lifecycle.on_job_state(state))
            if self.shard.config.is_coordinator:
                # It is the only writer in its term, so it never adopts a state from a worker.
                own = self._quorum.state.message
                if state is not own and id_of(state) != id_of(own):
                    return
                state = own
        if self._quorum.hold(worker, state) and lifecycle.has_served:
            self.update_membership()

    # Placement.

    def first_changeable_step(self, step: int) -> int:
        """Returns the first step whose slices may still change, before `step`'s results are sent.

        The job state then precedes those results in every outbox, so all workers learn of the
        change before they can start that step.
        """
        # A worker that was cut off during the failover may have started the next step already.
        return step + (step == self.lifecycle.recovered_at) + self._rounds.steps_ahead + 1

    def rebalance(self, first_step: int) -> None:
        """Reassigns gradient aggregation away from slow hosts, starting at `first_step`."""
        if history := self.placement.rebalance(first_step, self._rounds.kept_from):
            idle = history[-1]
            self._log(
                f"shards excluded from gradient aggregation starting at round {idle.step}: "
                f"{list(idle.shards)}"
            )
            self._quorum.write(idle_shards=history)

    def check_placement(self, is_job_over: bool) -> None:
        """Redirects workers that use the wrong service, and moves shards to better standbys."""
        for worker in self.placement.misplaced_workers(self._clock()):
            self._streams.tell(worker, pb.ToWorker(state=self._quorum.state.message))
        if is_job_over:
            return
        term = self.placement.better_coordinator_term(self.lifecycle.term)
        # A migration would end the trace that is recorded here.
        if term is not None and not self.shard.record_trace:
            self.apply(self.lifecycle.on_slow_link(term))
            return
        shard = self.placement.move_idle_shard(self._rounds.runs_over, self._clock())
        if shard is not None:
            term = self.placement.terms[shard]
            self._log(f"idle shard {shard} moves to a host without a shard in term {term}")
            self._quorum.write(terms=self.placement.terms)

    # Recovery.

    def _on_stored_result(self, worker: int, result: pb.Result, payload: memoryview) -> None:
        key, recovery = (result.step, result.all_reduce, result.slice), self.lifecycle.recovery
        if recovery is not None and recovery.on_result(worker, key):
            self._results[key] = (result, payload)

    def _on_stored_collective(
        self, worker: int, header: pb.CollectiveResult, data: memoryview
    ) -> None:
        if self.lifecycle.recovery is None and self._restore_late is None:
            return
        if not header.chunk.offset:
            self._uploads[worker] = ChunkAssembler(self.shard.worker_bytes)
        if worker not in self._uploads:
            return
        if (payload := self._uploads[worker].add(header.chunk, data)) is None:
            return
        result = StoredResult(header, [payload])
        if self.lifecycle.recovery is not None:
            self._collective_results.setdefault(result.key, result)
            self.lifecycle.recovery.on_collective_result(worker)
        elif self._restore_late is not None:
            self._restore_late(result)

    def forget_snapshot(self, worker: int) -> bool:
        """Drops a worker's recovery snapshot; returns whether that has ended the recovery."""
        has_ended = self.lifecycle.on_snapshot_lost(worker)
        if has_ended:
            self._release_payloads()
        return has_ended

    def advance_recovery(self) -> bool:
        """Sends the recovery's next requests; returns whether it is complete."""
        recovery = self.lifecycle.recovery
        if recovery is None:
            return False
        requests, is_complete = recovery.advance(self.lifecycle.term, self.recovery_time)
        self.apply(requests)
        return is_complete

    def take_over(self, delivery: Delivery, collectives: CollectiveHost) -> str:
        """Restores the job from a complete recovery; returns a summary for the log."""
        recovery = self.lifecycle.recovery
        assert recovery is not None
        plan, closed = recovery.plan(), []
        for key in plan.results:
            result, payload = self._results[key]
            closed.append((SliceKey(*key), slice_of(result)[1], tuple(result.contributors)))
            delivery.restore(result.step, result, payload)
        counts = {
            worker: {outcome: getattr(snapshot, outcome.name.lower()) for outcome in Outcome}
            for worker, snapshot in recovery.snapshots.items()
        }
        self._rounds.restore(plan.positions, counts, plan.all_reduces, closed)
        incarnations, tallies = self._quorum.processes, self.shard.tallies
        tallies.restore(recovery.state, {w: incarnations[w] for w in recovery.snapshots})
        latest = (snapshot.examples for snapshot in recovery.snapshots.values())
        self._rounds.examples.restore([*recovery.state.examples, *latest])
        for worker in self._streams:
            tallies.enter(worker, incarnations[worker], recovery.snapshots.get(worker))
        for stored in self._collective_results.values():
            collectives.restore(stored)
        if not self.shard.config.can_fail_over:
            # Such a recovery needs no quorum, so a worker that reconnects later may hold further
            # results. They cannot stem from a split brain, because the job has only one aggregator.
            self._restore_late = collectives.restore
        self._release_payloads()
        self.lifecycle.on_recovered(self._rounds.runs_over)
        has_all = recovery.relies_on_all_workers()
        self.membership.restore(recovery.state, self.lifecycle.term, has_all, self._clock())
        self.placement.restore()
        return f"workers in rounds {plan.positions}, {len(closed)} result(s) fetched"

    def close(self) -> None:
        """Freezes the shard, and frees what an incomplete recovery holds."""
        self.lifecycle.on_shutdown()
        self.lifecycle.release_snapshots()
        self._release_payloads()

    def _release_payloads(self) -> None:
        self._results.clear()
        self._collective_results.clear()
