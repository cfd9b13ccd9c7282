"""Admits workers to a shard, and releases what the shard holds for those that disconnect.

Admission opens the worker's stream, chooses the step at which it enters, and replies to its
handshake. During a recovery, the reply to a reconnecting worker waits until the job is restored.
"""

from collections.abc import Mapping

from tf_syncdist.aggregation.all_reduce import AllReduce
from tf_syncdist.aggregation.centers import Centers
from tf_syncdist.aggregation.coordination.ends import Ends
from tf_syncdist.aggregation.coordination.hung_workers import HungWorkers
from tf_syncdist.aggregation.coordination.state_relay import StateRelay
from tf_syncdist.aggregation.leadership import Leadership
from tf_syncdist.aggregation.reduce.delivery import WINDOW_RUNS
from tf_syncdist.aggregation.workers.limits import Quota
from tf_syncdist.aggregation.workers.member import Member
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.shared_segment import host_id


class Joining(JobPart):
    """Registers a worker with each part that keeps state for it."""

    def __init__(
        self,
        shard: Shard,
        leadership: Leadership,
        all_reduce: AllReduce,
        centers: Centers,
        relay: StateRelay,
        hung_workers: HungWorkers,
        ends: Ends,
    ) -> None:
        super().__init__(shard)
        self._leadership, self._lifecycle = leadership, leadership.lifecycle
        self._detector, self._membership = leadership.detector, leadership.membership
        self._all_reduce, self._delivery = all_reduce, all_reduce.delivery
        self._centers, self._relay = centers, relay
        self._hung_workers, self._ends = hung_workers, ends
        self._host = host_id()

    def admit(self, hello: pb.Hello) -> Outbox:
        """Admits a worker and returns the outbox of its stream; raises a `Refused` otherwise."""
        self._leadership.check(hello)
        worker, is_new = hello.worker, not hello.HasField("snapshot")
        # A previous incarnation may have been connected to a previous service.
        is_known = self._lifecycle.has_served or worker in self._quorum.processes
        is_stale = self._leadership.compare_snapshot(hello)
        if worker in self._streams:
            self._streams.pop(worker).close()
            self._leadership.forget_stream(worker)
            if is_new:
                self.forget_snapshot(worker)
        is_same_incarnation = self._membership.admit(hello)
        outbox = self._open_stream(hello)
        if self._lifecycle.recovery is not None:
            self._lifecycle.recovery.add(hello, self._leadership.recovery_time)
            self._centers.goes_on = False
            if is_new:
                self._welcome(worker)
        else:
            step = self._next_step(hello, is_same_incarnation, is_stale)
            # A worker that is ahead reports its last steps again, which would count twice.
            brings_counts = step == hello.snapshot.step and not is_same_incarnation
            snapshot = hello.snapshot if brings_counts else None
            self.shard.tallies.enter(worker, hello.incarnation, snapshot)
            is_void = is_stale and self.shard.config.is_coordinator
            self._enter(worker, step, hello.snapshot, is_void=is_void, again=is_known and is_new)
        # State transfers do not survive their stream.
        self._relay.drop(worker)
        self.start_if_ready()
        return outbox

    def enter_recovered(self, snapshots: Mapping[int, pb.WorkerSnapshot]) -> None:
        """Adds the connected workers to a job that was just recovered from `snapshots`."""
        for worker in range(self._hello.num_workers):
            if worker not in self._streams:
                # Even an evicted worker may return, and need the last results.
                self._detector.on_disconnect(worker, self._clock())
                self.release(worker)
            elif worker in snapshots:
                self._enter(worker, snapshots[worker].step, snapshots[worker])
            else:
                # A worker that has contributed is no new incarnation: it joined this shard late.
                position = self._rounds.position(worker)
                step = position if self._rounds.begun(worker) > position else None
                self._enter(worker, step, pb.WorkerSnapshot())

    def _open_stream(self, hello: pb.Hello) -> Outbox:
        worker, previous = hello.worker, self._members.get(hello.worker)
        received = 0 if previous is None else previous.quota.received
        quota = Quota(worker, self.shard.worker_bytes, self._rounds, received)
        standby = hello.standby if hello.HasField("standby") else None
        self._members[worker] = Member(quota, hello.address, standby)
        self._detector.on_connect(worker, self._clock())
        self._hung_workers.detector.on_connect(worker)
        shares_memory = bool(hello.host) and hello.host == self._host
        self._all_reduce.local_sums.enter(worker, "" if shares_memory else hello.host)
        outbox = Outbox(shares_memory, self.shard.worker_bytes, hello.credit_bytes)
        self._streams[worker] = outbox
        if self.shard.config.can_fail_over:
            outbox.is_own = standby == self._lifecycle.term % hello.standbys
        self._centers.reopen(worker, not hello.HasField("snapshot"))
        self._log(f"worker {worker} joined ({len(self._streams)} of {hello.num_workers})")
        return outbox

    def _next_step(self, hello: pb.Hello, is_same_incarnation: bool, is_stale: bool) -> int | None:
        """Returns the step at which a reconnecting worker resumes; `None` for a new process."""
        snapshot = hello.snapshot
        if hello.HasField("snapshot") and snapshot.aggregator != self.shard.aggregator_id:
            # The worker repeats the ends of the steps that no other worker has completed.
            return snapshot.step if is_stale else min(snapshot.step, self._rounds.runs_over)
        return self._rounds.position(hello.worker) if is_same_incarnation else None

    def _enter(
        self, worker: int, step: int | None, snapshot: pb.WorkerSnapshot, **flags: bool
    ) -> None:
        """Adds a worker to the job at `step`, or as a new process if `step` is `None`."""
        if self._lifecycle.has_served:
            self._rounds.enter(worker, step)
            self._relay.enter(worker, snapshot.variables)
            if step is None:
                self._delivery.leave(worker)
        self._welcome(worker, **flags)
        self._all_reduce.catch_up(worker)

    def _welcome(self, worker: int, **flags: bool) -> None:
        state = self._quorum.state.message if self.shard.config.is_coordinator else pb.JobState()
        welcome = pb.Welcome(
            window_steps=WINDOW_RUNS,
            host=self._host if self._streams[worker].opened is not None else "",
            step=self._rounds.position(worker),
            aggregator=self.shard.aggregator_id,
            term=self._lifecycle.term,
            # During a recovery, the service does not know the job state yet.
            state=state if self._lifecycle.recovery is None else None,
            **flags,
        )
        self._streams.tell(worker, pb.ToWorker(welcome=welcome))

    def start_if_ready(self) -> None:
        if self._leadership.start_if_ready():
            self._centers.go_on()

    def offer_seat(self) -> pb.Cluster:
        """Returns the cluster, with a free worker slot if this shard has one. Takes the lock."""
        with self._lock:
            hello, lifecycle, now = self._hello, self._lifecycle, self._clock()
            slot = None
            if lifecycle.recovery is None and not (lifecycle.is_frozen or self._ends.is_over):
                returning = self._detector.recently_disconnected(now)
                slot = self._membership.reserve_slot(lifecycle.has_served, returning, now)
            return pb.Cluster(
                workers=hello.cluster_workers,
                ps=hello.cluster_ps,
                num_workers=hello.num_workers,
                worker_slot=slot,
                is_over=self._ends.is_over,
                elastic=hello.elastic,
                has_begun=lifecycle.has_served,
            )

    def forget_snapshot(self, worker: int) -> None:
        """Drops a worker's recovery snapshot; if none remains, the workers start a new job."""
        if self._leadership.forget_snapshot(worker):
            for other in self._streams:
                self._enter(other, None, pb.WorkerSnapshot())

    def release(self, worker: int) -> None:
        """Frees what is held for a worker that is disconnected or has left."""
        is_permanent = worker not in self._roster.disconnected
        self._centers.leave(worker, is_permanent)
        # While its stream is open, the worker may still read the last results.
        if is_permanent and worker not in self._streams:
            self._delivery.leave(worker)
