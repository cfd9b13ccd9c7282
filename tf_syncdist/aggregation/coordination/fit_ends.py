"""Decides where a `fit` stops, and whether a worker's exception fails it for all workers."""

from typing import NamedTuple

from tf_syncdist.aggregation.coordination.gathers import Gathers
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

# How long workers that want to stop wait to learn whether all others do.
_UNANIMITY_SECONDS = 30.0


class _Vote(NamedTuple):
    """The workers that want to stop a `fit` after the same step, and wait for the decision."""

    fit: int
    step: int
    opened_at: float
    workers: set[int]


class FitEnds(JobPart):
    """Writes the end of a `fit` into the job's state. Only the first shard decides.

    If all workers request a stop after the same step, training stops there. Otherwise some worker
    may have begun another step, so it stops at the first step that no worker can have begun.
    """

    def __init__(self, shard: Shard, gathers: Gathers) -> None:
        super().__init__(shard)
        shard.route(stop_request=self._on_stop_request)
        self._gathers = gathers
        self._vote: _Vote | None = None

    def _on_stop_request(self, worker: int, request: pb.StopRequest, *_: object) -> None:
        if worker not in self._roster.present or self._rounds.follows:
            return
        if request.HasField("error"):
            self._fail(worker, request)
            return
        if self._quorum.state.run_of(pb.FIT_STOPS, request.fit) is not None:
            return
        vote = self._vote or _Vote(request.fit, request.run, self._clock(), set())
        if request.waits and (vote.fit, vote.step) == (request.fit, request.run):
            vote.workers.add(worker)
            self._vote = vote
            self.decide()
        else:
            self._stop(request.fit, self._rounds.end(request.run), worker)

    def decide(self) -> None:
        """Ends the open vote if its result is known; call it after anything has happened."""
        vote, rounds = self._vote, self._rounds
        if vote is None:
            return
        missing = self._roster.needed - vote.workers
        has_next_step = rounds.runs_over > vote.step or any(
            rounds.begun(worker) > vote.step for worker in self._roster.present
        )
        if not (missing or has_next_step):
            self._stop(vote.fit, vote.step, min(vote.workers))
            return
        # A worker at the end of an epoch or of its input waits for the voters, and will not vote.
        waiting = {w for gather in self._gathers.open.values() for w in gather.result.contributors}
        waiting |= {w for w, step in rounds.without_input.items() if step <= vote.step}
        is_overdue = self._clock() - vote.opened_at > _UNANIMITY_SECONDS
        if has_next_step or is_overdue or not waiting.isdisjoint(missing):
            self._stop(vote.fit, rounds.end(vote.step), min(vote.workers))

    def _stop(self, fit: int, step: int, worker: int) -> None:
        if self._vote is not None and self._vote.fit == fit:
            self._vote = None
        self._log(f"worker {worker} stops training {fit} after {step} run(s)")
        self._write(pb.FromRun(kind=pb.FIT_STOPS, about=fit, run=step, worker=worker))

    def _fail(self, worker: int, request: pb.StopRequest) -> None:
        if request.error.ByteSize() > messages.MAX_ERROR_BYTES:
            raise invalid(
                f"Expected an error of at most {messages.MAX_ERROR_BYTES} bytes. Received: "
                f"{request.error.ByteSize()} bytes from worker {worker}."
            )
        state, fit = self._quorum.state, request.fit
        if state.run_of(pb.FIT_FAILS, fit) is not None:
            return
        self._vote = None
        # With backup workers, the others may have completed the `fit` without this worker.
        is_too_late = state.epoch.fit > fit or self._gathers.has_closed(pb.FIT_END, fit)
        error = None if is_too_late else request.error
        self._log(f"an exception has left training {fit} on worker {worker}")
        self._write(pb.FromRun(kind=pb.FIT_FAILS, about=fit, worker=worker, error=error))

    def _write(self, entry: pb.FromRun) -> None:
        self._quorum.write(decided=self._quorum.state.decided_with(entry))
