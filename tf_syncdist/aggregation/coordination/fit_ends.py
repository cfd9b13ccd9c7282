"""Decides where a `fit` stops, saves or synchronizes learning rates, and records how it ends."""

from typing import NamedTuple

from tf_syncdist.aggregation.coordination.collective_host import CollectiveHost
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

# How long workers that want to stop wait to learn whether all others do.
_UNANIMITY_SECONDS = 30.0


class _Vote(NamedTuple):
    """The workers that want to stop or pause after the same step, and wait for the decision."""

    fit: int
    step: int
    opened_at: float
    workers: set[int]


class FitEnds(JobPart):
    """Writes the decisions about a `fit` to the job state. Only the coordinator shard decides.

    If all workers request a stop or a checkpoint after the same step, it applies there. Any other
    decision is *pending* until the next all-reduce closes, and applies after that step. Workers
    receive the job state before that result, so none can pass the step unaware. Steps without an
    all-reduce, as in gradient accumulation, give no such guarantee.
    """

    def __init__(self, shard: Shard, collectives: CollectiveHost) -> None:
        super().__init__(shard)
        shard.route(
            stop_request=self._on_stop_request,
            fit_completed=self._on_fit_completed,
            fit_label=self._on_fit_label,
        )
        self._collectives = collectives
        # By the kind of the decision: FIT_STOPS or CHECKPOINT_DUE.
        self._votes: dict[pb.Change, _Vote] = {}

    def _on_stop_request(self, worker: int, request: pb.StopRequest, *_: object) -> None:
        if worker not in self._roster.expected or self._rounds.follows:
            return
        if request.HasField("error"):
            self._fail(worker, request)
            return
        kind = pb.CHECKPOINT_DUE if request.checkpoint else pb.FIT_STOPS
        state = self._quorum.state
        if state.step_of(kind, request.fit) is not None:
            is_past = state.is_due(kind, request.fit, request.step - 1)
            if kind == pb.FIT_STOPS or not is_past:
                return
        vote = self._votes.get(kind) or _Vote(request.fit, request.step, self._clock(), set())
        if request.waits and (vote.fit, vote.step) == (request.fit, request.step):
            vote.workers.add(worker)
            self._votes[kind] = vote
            self.decide()
        else:
            self._conclude(kind, request.fit, self._later_step(kind, request.step), worker)

    def _on_fit_label(self, worker: int, message: pb.FitLabel, *_: object) -> None:
        state = self._quorum.state
        if not self._rounds.follows and message.fit > max(state.labels, default=0):
            self._quorum.write(fit_labels=state.labels_with(message))

    def _on_fit_completed(self, worker: int, message: pb.FitCompleted, *_: object) -> None:
        fit, step = message.fit, message.step
        if not self._rounds.follows and self._quorum.state.step_of(pb.FIT_COMPLETES, fit) is None:
            self._write(pb.StepDecision(kind=pb.FIT_COMPLETES, about=fit, step=step, worker=worker))

    def agree_on_rates(self, worker: int, step: int) -> None:
        """Schedules a learning-rate synchronization after callbacks set diverging rates."""
        state = self._quorum.state
        fit, is_current = state.epoch.fit, step >= state.epoch.step and not self._rounds.follows
        if fit and is_current and state.step_of(pb.RATES_AGREED, fit) is None:
            self._log(f"workers synchronize their learning rates in fit {fit}")
            self._conclude(pb.RATES_AGREED, fit, self._rounds.end(step), worker)

    def before_result(self, step: int) -> None:
        """Fixes the step of pending decisions. Call it before sending a result of `step`."""
        # With deferred updates, a worker reads that result only in the following step.
        due = step + 1 + self._rounds.steps_ahead
        for one in self._quorum.state.pending:
            if one.step <= due and not self._rounds.follows:
                self._write(
                    pb.StepDecision(kind=one.kind, about=one.about, step=due, worker=one.worker)
                )

    def decide(self) -> None:
        """Resolves open stop and checkpoint requests if possible. Call it after each event."""
        for kind, vote in list(self._votes.items()):
            step = self._result_of(kind, vote)
            if step is not None:
                is_unanimous = step == vote.step and self._roster.needed <= vote.workers
                self._conclude(kind, vote.fit, step, min(vote.workers), is_unanimous)

    def _result_of(self, kind: pb.Change, vote: _Vote) -> int | None:
        rounds, missing = self._rounds, self._roster.needed - vote.workers
        has_next_step = rounds.runs_over > vote.step or any(
            rounds.begun(worker) > vote.step for worker in self._roster.expected
        )
        if not (missing or has_next_step):
            return vote.step
        # A worker at the end of an epoch or of its input waits for the voters, and will not vote.
        waiting = self._collectives.waiting_workers
        waiting |= {w for w, step in rounds.without_input.items() if step <= vote.step}
        waiting |= {w for other in self._votes.values() for w in other.workers}
        is_overdue = self._clock() - vote.opened_at > _UNANIMITY_SECONDS
        if has_next_step or is_overdue or not waiting.isdisjoint(missing):
            return self._later_step(kind, vote.step)
        return None

    def _later_step(self, kind: pb.Change, step: int) -> int:
        """Returns a stop or checkpoint step late enough for all workers to learn of it."""
        # A worker checks only once after each step whether a checkpoint is due.
        return self._rounds.end(step + 1 if kind == pb.CHECKPOINT_DUE else step)

    def _conclude(
        self, kind: pb.Change, fit: int, step: int, worker: int, is_unanimous: bool = False
    ) -> None:
        if kind in self._votes and self._votes[kind].fit == fit:
            del self._votes[kind]
        if kind == pb.FIT_STOPS:
            self._log(f"worker {worker} requested a stop of fit {fit} after step {step}")
        decision = pb.StepDecision(kind=kind, about=fit, step=step, worker=worker)
        # Between the rounds of model averaging, `steps_ahead` already covers the next all-reduce.
        decision.is_pending = not is_unanimous and self._rounds.steps_ahead <= 1
        self._write(decision)

    def _fail(self, worker: int, request: pb.StopRequest) -> None:
        if request.error.ByteSize() > messages.MAX_ERROR_BYTES:
            raise invalid(
                f"Expected an error of at most {messages.MAX_ERROR_BYTES} bytes. Received: "
                f"{request.error.ByteSize()} bytes from worker {worker}."
            )
        state, fit = self._quorum.state, request.fit
        if state.step_of(pb.FIT_FAILS, fit) is not None:
            return
        self._votes.clear()
        # With backup workers, the others may have completed the `fit` without this worker.
        is_too_late = state.has_left(fit) or self._collectives.has_closed(request.last_collective)
        error = None if is_too_late else request.error
        self._log(f"worker {worker} raised an exception in fit {fit}")
        self._write(pb.StepDecision(kind=pb.FIT_FAILS, about=fit, worker=worker, error=error))

    def fail_job(self, worker: int, error: pb.RaisedError) -> None:
        """Records that all workers must exit with a worker's error. The first error counts."""
        if not self._rounds.follows and self._quorum.state.job_failure is None:
            self._log(f"worker {worker} has failed with an error that would recur; the job ends")
            self._write(pb.StepDecision(kind=pb.JOB_FAILS, worker=worker, error=error))

    def _write(self, entry: pb.StepDecision) -> None:
        self._quorum.write(decided=self._quorum.state.decided_with(entry))
