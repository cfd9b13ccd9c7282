"""All-reduce on one shard: sums the workers' gradient slices and sends the results back."""

import contextlib
from collections.abc import Callable, Iterator

from tf_syncdist.aggregation.adaptive_cutoff.cutoff_plans import CutoffPlans
from tf_syncdist.aggregation.reduce import contributions
from tf_syncdist.aggregation.reduce.delivery import Delivery
from tf_syncdist.aggregation.reduce.local_sums import LocalSums
from tf_syncdist.aggregation.reduce.shared_memory import ResultMemory
from tf_syncdist.aggregation.rounds.round_events import (
    Closed,
    Outcome,
    SliceKey,
    SliceSpec,
    Verdict,
)
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.workers.outbox import Outbox, Refused
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.cutoff.planning import Plan
from tf_syncdist.propagation.slices import ITEM_BYTES
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Longest wait for a worker's turn in deterministic mode. Workers normally reach their own
# `timeout_seconds` first.
_TURN_SECONDS = 3600.0


class AllReduce(JobPart):
    """Aggregates the workers' contributions and sends the results.

    Args:
        after: Called after each event with the slices that the event closed.
        fail: Called with any unexpected exception; see `Job.fail`.
    """

    def __init__(
        self,
        shard: Shard,
        after: Callable[[tuple[Closed, ...]], None],
        fail: Callable[[Exception], object],
    ) -> None:
        super().__init__(shard)
        shard.route(
            contribution=self._on_contribution,
            late=self._on_late,
            compiling=self._on_compiling,
            heard=self._on_heard,
            ack=self._on_ack,
            segment=self._on_segment,
        )
        self._after, self._fail = after, fail
        # In deterministic mode, notified whenever it may be another worker's turn to add.
        self._turned = self._lock.condition()
        self._in_order = self._hello.deterministic
        self._memory = ResultMemory(shard)
        self.local_sums = LocalSums(shard)
        self.delivery = Delivery(shard, self._memory, self.local_sums)
        self.cutoffs = CutoffPlans(shard, self._take_plan, self._fail_planner)

    @contextlib.contextmanager
    def act(self) -> Iterator[None]:
        """Holds the job's lock while the caller handles an event, then sends completed results.

        An unexpected exception does not propagate. It resets the shard, which then recovers its
        state from the workers.
        """
        try:
            with self._lock:
                yield
            self.publish()
        except Refused:
            raise
        except Exception as e:  # noqa: BLE001 - the shard recovers from worker snapshots
            self._fail(e)

    def _take_plan(self, step: int, plan: Plan) -> None:
        """Applies the straggler policy's plan for round `step`. Called on the planner thread."""
        with self.act():
            self.cutoffs.announce(plan)
            self._after(self._rounds.set_plan(step, plan, self._clock()))

    def _fail_planner(self, what: str, error: Exception) -> None:
        with self.act():
            self._rounds.cutoff.fail(what, error)
            self._after(())

    def close(self, timeout_seconds: float) -> None:
        """Stops the planner thread, waiting up to `timeout_seconds`, and frees all results."""
        self.cutoffs.close(timeout_seconds)
        with self._lock:
            self.delivery.clear()
            self._memory.close()

    # Workers.

    def catch_up(self, worker: int) -> None:
        """Sends a late-joining worker the shared memory, cutoff plan and results it missed."""
        self._memory.offer(worker, *self._memory.segments)
        self.cutoffs.catch_up(worker)
        self.delivery.catch_up(worker)

    def drop(self, worker: int) -> None:
        self._members[worker].memory = None
        self.local_sums.leave(worker)
        self._turned.notify_all()

    # Results.

    def look(self, closed: tuple[Closed, ...]) -> None:
        """Queues fully aggregated slices for delivery."""
        if closed:
            self.delivery.close(closed)
        if self._in_order:
            self._turned.notify_all()
        self.local_sums.look()
        self.cutoffs.look(closed)

    def publish(self) -> None:
        """Sends all completed results. Acquires the lock, but finalizes the sums outside it."""
        delivery = self.delivery
        while delivery.ready:
            with self._lock:
                slot = delivery.ready.popleft() if delivery.ready else None
            if slot is not None:
                slot.finish(self._rounds.replicas_to_aggregate)
                with self._lock:
                    delivery.publish(slot)

    # Contributions.

    def _on_contribution(
        self, worker: int, message: pb.Contribution, payload: memoryview, outbox: Outbox
    ) -> None:
        """Adds a worker's gradients to a slice's sum. Acquires the lock, but adds outside it.

        Args:
            outbox: The stream on which the message arrived; the worker may have reconnected since.
        """
        rounds, delivery, local_sums = self._rounds, self.delivery, self.local_sums
        in_memory = message.HasField("location")
        values = contributions.read(message, payload, self._members[worker].memory, worker)
        key, spec = contributions.slice_of(message)
        with self._lock:
            # Values in the worker's shared memory can stay there until their turn, at no cost to
            # the aggregator.
            if self._in_order and values is not None and not in_memory:
                self._await_turn(worker, key, spec, outbox)
            if self._streams.get(worker) is not outbox:
                return
            if message.row_elements:
                delivery.check_rows(key, message.row_elements, worker)
            delivery.check_shares(key, message.worker_shares, worker)
            if not local_sums.admits(worker, key, spec, message.others):
                return
            if message.HasField("plan") and (closed := self.cutoffs.adopt(worker, message)):
                self._after(closed)
            is_first = not local_sums.has_offered(worker, key)
            now, elapsed = self._clock(), message.elapsed_seconds
            receipt = rounds.contribute(
                worker,
                key,
                spec,
                now,
                elapsed,
                message.withheld,
                is_first,
                message.others,
                shares=tuple(message.worker_shares),
                on_absence=message.on_absence,
            )
            slot = None
            if receipt.verdict is Verdict.ADD:
                slot = delivery.claim(worker, key, message)
            self._after(receipt.closed)
        if slot is not None and values is not None:
            slot.add(worker, values, in_turn=not in_memory)
            with self._lock:
                delivery.settle(slot, worker)
                if self._in_order:
                    self._turned.notify_all()
        if outbox.has_credit:
            with self._lock:
                outbox.arrived(spec.elements * ITEM_BYTES[spec.dtype])

    def _await_turn(self, worker: int, key: SliceKey, spec: SliceSpec, outbox: Outbox) -> None:
        """Blocks until lower-indexed workers have added to the slice (deterministic mode).

        Returns early if the slice no longer needs this worker's contribution.
        """

        def is_due() -> bool:
            is_there = self._streams.get(worker) is outbox
            is_needed = is_there and self._rounds.is_open(worker, key, spec)
            return not is_needed or self.delivery.is_turn(worker, key)

        if not self._turned.wait_for(is_due, _TURN_SECONDS):
            raise invalid(
                "Deterministic aggregation timed out: a worker with a lower index than worker "
                f"{worker} sent no gradients for step {key.run} within {_TURN_SECONDS:g} s. Check "
                "the logs of the other workers."
            )

    # Other messages about rounds.

    def _on_late(self, worker: int, message: pb.LateContribution, *_: object) -> tuple[Closed, ...]:
        contributions.check_seconds(message.elapsed_seconds, worker)
        return self._rounds.late(worker, message.step, self._clock(), message.elapsed_seconds)

    def _on_compiling(self, worker: int, message: pb.Compiling, *_: object) -> tuple[Closed, ...]:
        seconds = message.max_wait_seconds
        contributions.check_seconds(seconds, worker)
        return self._rounds.announce_compilation(worker, message.step, self._clock(), seconds)

    def _on_heard(self, worker: int, message: pb.StepOver, *_: object) -> tuple[Closed, ...]:
        return self._rounds.hear(worker, message.step, self._clock())

    def _on_ack(self, worker: int, message: pb.Ack, *_: object) -> None:
        self._streams[worker].acknowledge(message.bytes)

    # Shared memory.

    def _on_segment(self, worker: int, message: pb.Segment, *_: object) -> None:
        memory = self._members[worker].memory
        if memory is None or self._streams[worker].opened is None:
            raise invalid(
                "Only workers on the aggregator's own host can use shared memory. Received: "
                f"segment {message.id} from worker {worker}, which did not connect as a local "
                "worker."
            )
        answer = memory.open(message)
        if answer.error:
            self._log(f"worker {worker} sends over gRPC instead of shared memory: {answer.error}")
        self._streams.tell(worker, pb.ToWorker(segment_answer=answer))


def report_of(rounds: Rounds, cutoff: pb.CutoffReport | None = None) -> pb.ReportReply:
    """Builds the job report from per-worker round counters and optional cutoff statistics."""
    timing = rounds.worker_times.timing()
    return pb.ReportReply(
        rounds=rounds.rounds,
        inherited_rounds=rounds.inherited_rounds,
        cutoff=cutoff,
        examples=rounds.examples.counts,
        timing=None if timing is None else pb.TimingReport(**timing._asdict()),
        workers=[
            pb.WorkerReport(
                worker=index,
                contributed=counts.outcomes[Outcome.CONTRIBUTED],
                late=counts.outcomes[Outcome.LATE],
                partly_used=counts.partly_used,
                replayed=counts.replayed,
                missed=counts.outcomes[Outcome.MISSED],
                mean_delay_seconds=counts.mean_delay_seconds,
                delays=counts.delays,
                uncounted=counts.uncounted,
                nonfinite=counts.nonfinite,
                step_seconds=counts.step_seconds,
                input_seconds=counts.input_seconds,
                busy_seconds=rounds.worker_times.busy_seconds(index),
            )
            for index, counts in enumerate(rounds.counts)
        ],
    )
