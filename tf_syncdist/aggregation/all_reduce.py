"""The path of gradients through one shard, from the workers' messages to the results."""

import contextlib
import functools
from collections.abc import Callable, Iterator

from tf_syncdist import cutoff
from tf_syncdist.aggregation.adaptive_cutoff.cutoff_relay import CutoffRelay
from tf_syncdist.aggregation.reduce import contributions
from tf_syncdist.aggregation.reduce.delivery import Delivery
from tf_syncdist.aggregation.reduce.local_sums import LocalSums
from tf_syncdist.aggregation.reduce.shared_memory import ResultMemory
from tf_syncdist.aggregation.rounds.round_events import (
    Closed,
    Outcome,
    RoundError,
    SliceKey,
    SliceSpec,
    Verdict,
)
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.workers.outbox import Outbox, Refused
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.propagation.slices import ITEM_BYTES
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Workers give up before this, by their own `timeout_seconds`.
_TURN_SECONDS = 3600.0


class AllReduce(JobPart):
    """Adds up the values of workers, and sends the results.

    Args:
        after: Does what follows from anything that has happened, and has closed some slices.
        fail: Called after an error that nobody expected; see `Job.fail`.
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
            heard=self._on_heard,
            ack=self._on_ack,
            segment=self._on_segment,
        )
        self._after, self._fail = after, fail
        # Where sums are made in order, whose turn it is may have changed.
        self._turned = self._lock.condition()
        self._in_order = self._hello.deterministic
        self._memory = ResultMemory(shard)
        self.local_sums = LocalSums(shard)
        self.delivery = Delivery(shard, self._memory, self.local_sums)
        # Contributions to rounds for which other workers may be chosen, as of the rounds' stamp,
        # and those that wait no more.
        self._deferred: list[tuple[int, SliceKey, Callable[[], None]]] = []
        self._deferred_at = 0
        self._due: list[Callable[[], None]] = []
        self.cutoffs = CutoffRelay(shard, self._take_plan, self._fail_planner)

    @contextlib.contextmanager
    def act(self) -> Iterator[None]:
        """Holds the lock for something that happens, and sends the results of it.

        Whatever goes wrong meanwhile that nobody expected ends here, and the job begins anew.
        """
        try:
            with self._lock:
                yield
            self.publish()
        except Refused:
            raise
        except Exception as e:  # noqa: BLE001 - workers know all that is needed to go on
            self._fail(e)

    def _take_plan(self, run: int, plan: cutoff.Plan) -> None:
        """Takes a plan for a round; called by the thread that plans."""
        with self.act():
            self._after(self._rounds.set_plan(run, plan, self._clock()))

    def _fail_planner(self, what: str, error: Exception) -> None:
        with self.act():
            self._rounds.cutoff.fail(what, error)
            self._after(())

    def close(self, timeout_seconds: float) -> None:
        """Ends the planning, for which it waits so long, and keeps no values any more."""
        self.cutoffs.close(timeout_seconds)
        with self._lock:
            self.delivery.clear()
            self._memory.close()

    # Workers.

    def catch_up(self, worker: int) -> None:
        """Tells a worker that comes late what the others have been told."""
        self._memory.offer(worker, *self._memory.segments)
        self.cutoffs.catch_up(worker)
        self.delivery.catch_up(worker)

    def drop(self, worker: int) -> None:
        self._members[worker].memory = None
        self.local_sums.leave(worker)
        self._turned.notify_all()

    # Results.

    def look(self, closed: tuple[Closed, ...]) -> None:
        """Does what follows from anything that has happened, and has closed some slices."""
        if closed:
            self.delivery.close(closed)
        if self._in_order:
            self._turned.notify_all()
        if self._deferred and self._deferred_at != self._rounds.stamp:
            self._deferred_at = self._rounds.stamp
            waiting, self._deferred = self._deferred, []
            for worker, key, contribute in waiting:
                if self._rounds.defers(worker, key):
                    self._deferred.append((worker, key, contribute))
                else:
                    self._due.append(contribute)
        self.local_sums.look()
        if self.cutoffs.is_used:
            self.cutoffs.look(closed)

    def publish(self) -> None:
        """Sends the results that are complete. Takes the lock itself, but not to make them."""
        delivery = self.delivery
        while delivery.ready or self._due:
            with self._lock:
                slot = delivery.ready.popleft() if delivery.ready else None
                contribute = self._due.pop(0) if slot is None and self._due else None
            if slot is not None:
                slot.finish(self._rounds.replicas_to_aggregate)
                with self._lock:
                    delivery.publish(slot)
            elif contribute is not None:
                # Its worker may have left since.
                with contextlib.suppress(RoundError, Refused):
                    contribute()

    # Contributions.

    def _on_contribution(
        self,
        worker: int,
        message: pb.Contribution,
        payload: memoryview,
        outbox: Outbox,
        is_new: bool = True,
    ) -> None:
        """Adds a worker's values to a slice. Takes the lock itself, but not to add them.

        Args:
            outbox: The stream that they have come on; the worker may have opened another one since.
            is_new: Whether they have just come, so they were not deferred.
        """
        rounds, delivery, local_sums = self._rounds, self.delivery, self.local_sums
        in_memory = message.HasField("location")
        values = contributions.read(message, payload, self._members[worker].memory, worker)
        key, spec = contributions.slice_of(message)
        with self._lock:
            # Values that lie in the worker's memory can wait there, at no cost for the service.
            if self._in_order and values is not None and not in_memory:
                self._await_turn(worker, key, spec, outbox)
            is_late = not is_new and key.run < rounds.runs_over
            if is_late or self._streams.get(worker) is not outbox:
                return
            if message.row_elements:
                delivery.check_rows(key, message.row_elements, worker)
            if not local_sums.admits(worker, key, spec, message.others):
                return
            is_first = is_new and not local_sums.has_offered(worker, key)
            now, elapsed = self._clock(), message.elapsed_seconds
            receipt = rounds.contribute(
                worker, key, spec, now, elapsed, message.withheld, is_first, message.others
            )
            slot = None
            if receipt.verdict is Verdict.ADD:
                slot = delivery.claim(worker, key, message)
            elif receipt.verdict is Verdict.DEFER:
                again = functools.partial(
                    self._on_contribution, worker, message, payload, outbox, is_new=False
                )
                self._deferred.append((worker, key, again))
            self._after(receipt.closed)
        if slot is not None and values is not None:
            slot.add(worker, values, in_turn=not in_memory)
            with self._lock:
                delivery.settle(slot, worker)
                if self._in_order:
                    self._turned.notify_all()
        if outbox.by_urgency and is_new:
            with self._lock:
                outbox.arrived(spec.elements * ITEM_BYTES[spec.dtype])

    def _await_turn(self, worker: int, key: SliceKey, spec: SliceSpec, outbox: Outbox) -> None:
        """Waits until the workers before one have contributed to a slice, if it still needs it."""

        def is_due() -> bool:
            is_there = self._streams.get(worker) is outbox
            is_needed = is_there and self._rounds.is_open(worker, key, spec)
            return not is_needed or self.delivery.is_turn(worker, key)

        if not self._turned.wait_for(is_due, _TURN_SECONDS):
            raise invalid(
                f"Expected the workers before worker {worker} to contribute to run {key.run} "
                f"within {_TURN_SECONDS:g} s. Received: nothing from one of them."
            )

    # What else workers say about rounds.

    def _on_late(self, worker: int, message: pb.LateContribution, *_: object) -> tuple[Closed, ...]:
        contributions.check_seconds(message.elapsed_seconds, worker)
        return self._rounds.late(worker, message.run, self._clock(), message.elapsed_seconds)

    def _on_heard(self, worker: int, message: pb.RunOver, *_: object) -> tuple[Closed, ...]:
        return self._rounds.hear(worker, message.run, self._clock())

    def _on_ack(self, worker: int, message: pb.Ack, *_: object) -> None:
        self._streams[worker].acknowledge(message.bytes)

    # Memory that workers share with the service.

    def _on_segment(self, worker: int, message: pb.Segment, *_: object) -> None:
        memory = self._members[worker].memory
        if memory is None or self._streams[worker].opened is None:
            raise invalid(
                "Expected memory from workers of the service's own host only. Received: segment "
                f"{message.id} from worker {worker}, which has not said that it is one."
            )
        answer = memory.open(message)
        if answer.error:
            self._log(f"worker {worker} sends over gRPC: {answer.error}")
        self._streams.tell(worker, pb.ToWorker(segment_answer=answer))


def report_of(rounds: Rounds, cutoff: pb.CutoffReport | None = None) -> pb.ReportReply:
    """Returns what rounds have counted, and what the cutoff policy has chosen if it chooses."""
    return pb.ReportReply(
        rounds=rounds.rounds,
        inherited_rounds=rounds.inherited_rounds,
        cutoff=cutoff,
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
                nonfinite=counts.nonfinite,
                step_seconds=counts.step_seconds,
                input_seconds=counts.input_seconds,
            )
            for index, counts in enumerate(rounds.counts)
        ],
    )
