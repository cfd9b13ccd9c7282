"""Compares what a service believes with what is so, which only a simulated world knows.

A job splits only if several things go wrong at once, so that is too rare to wait for. These checks
end it as soon as a rule in docs/failover.md ("Members", "Leftover workers") is broken.
"""

from collections.abc import Callable

import grpc

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.workers.outbox import Outbox, Refused
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .network import Network

# What the error says that a fault raises in a service.
PLANNED = "of the test"

_MAX_PREEMPTION_SECONDS = 1.0

_STRANGERS = (grpc.StatusCode.ABORTED, grpc.StatusCode.ALREADY_EXISTS)


class WatchedJob(Job):
    """The real job of a service, which is looked at before and after whatever happens to it."""

    def __init__(
        self,
        network: Network,
        shard: Shard,
        on_alarm: Callable[[], None],
        on_failure: Callable[[str], None],
    ) -> None:
        def failed(why: str) -> None:
            # It would begin anew, and nobody would learn of it.
            self._expect(PLANNED in why, why)
            on_failure(why)

        super().__init__(shard, on_alarm, failed)
        self._network = network
        self._is_former = False

    def join(self, hello: pb.Hello) -> Outbox:
        has_begun, before = self.lifecycle.has_served, self._traces()
        seeds = {hello.snapshot.state.job_seed, self._quorum.state.message.job_seed} - {0}
        try:
            outbox = super().join(hello)
        except Refused as e:
            is_stranger = e.code in _STRANGERS or (has_begun and len(seeds) > 1)
            is_same = not is_stranger or self._traces() == before
            self._expect(is_same, f"worker {hello.worker} was refused, and has left a trace")
            raise
        if has_begun and not hello.shard:
            is_promised = hello.snapshot.term > self.lifecycle.term
            self._expect(not is_promised, f"worker {hello.worker} counts for a later service, too")
        if not has_begun and self.lifecycle.has_served and not hello.shard and not hello.elastic:
            is_whole = len(self._streams) == hello.num_workers or self._quorum.is_alone
            is_first = before[0] is None and not hello.HasField("snapshot")
            self._expect(is_whole or not is_first, f"a job begins with {[*self._streams]} only")
        return outbox

    def handle(self, worker: int, data: bytes, outbox: Outbox | None = None) -> None:
        quorum = self._quorum
        members, held, order = quorum.members, quorum.state.message, quorum.state.order
        super().handle(worker, data, outbox)
        self._expect((held.term, held.number) == order, "a job state with votes changed in place")
        if quorum.members is members:
            return
        state = quorum.state.message
        before = dict(zip(state.before, state.processes_before, strict=False))
        asked = before.keys() - quorum.left
        if asked & (members - quorum.members) and all(before.values()):
            known = {w: self._network.sessions[before[w]][1].job_state for w in asked}
            hold = {w for w in asked if known[w].order >= quorum.state.order}
            is_half = 2 * len(hold) == len(asked) and (self._hello.has_ps or min(asked) in hold)
            text = f"it goes on with {state.members}, of which {hold} of {asked} know"
            self._expect(2 * len(hold) > len(asked) or is_half, text)

    def lost(self, worker: int, why: str, outbox: Outbox | None = None) -> None:
        may_leave = worker in self._quorum.left or worker in self._roster.done
        super().lost(worker, why, outbox)
        is_right = may_leave or worker not in self._quorum.left
        self._expect(is_right, f"worker {worker} is removed without a vote or a goodbye")

    def fail(self, error: Exception) -> None:
        # Other threads can run between an error and its handler.
        world = self._network.world
        world.preempt(world.random.uniform(0.0, _MAX_PREEMPTION_SECONDS))
        super().fail(error)
        self._expect(self.lifecycle.is_frozen, "it goes on with what an error has left")

    def tick(self) -> float:
        is_former = not self._hello.shard and self._quorum.state.term_of(0) > self.lifecycle.term
        goes_on = is_former and self._is_former and not self.lifecycle.is_frozen
        self._expect(not goes_on, "it says that the job is elsewhere, and goes on with it")
        self._is_former = is_former
        return super().tick()

    def _traces(self) -> tuple[object, ...]:
        lifecycle, quorum = self.lifecycle, self._quorum
        return (
            lifecycle.recovery,
            lifecycle.term,
            lifecycle.phase,
            {**quorum.processes},
            quorum.state,
        )

    def _expect(self, is_right: bool, text: str) -> None:
        if not is_right:
            self._network.world.fail(AssertionError(text))
