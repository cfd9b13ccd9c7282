"""Decides at which step an input pass or the whole job ends."""

from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_LOG_LINES = {
    pb.SCRIPT_ENDS: "the script of the chief, worker {worker}, has ended",
    pb.SCRIPT_EXITS: "the script of worker {worker} will not complete fit {about}",
    pb.WORKER_FAILS: "recorded how the script of worker {worker} has ended",
    pb.PASS_ENDS: "input pass {about} ends at step {step}",
    pb.JOB_ENDS: "the job ends after {step} steps because worker {worker}'s script finished",
}

# A straggler that reports the end of an older pass than these restores a peer's state instead.
_KEPT_PASSES = 64


class Ends(JobPart):
    """Chooses the end step of input passes and of the job, and records it in the job metadata.

    Only the coordinator shard decides, because it takes part in every all-reduce. It chooses a step
    that no worker can have started, and workers receive the decision before any result that would
    let them start that step.

    A worker reports the first step for which it has no input, usually while it is still computing
    its last batch. The other workers continue until the longest input ends, unless all workers
    read the same input.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(epoch_begun=self._on_epoch_begun, enter_pass=self._on_enter_pass)
        self.finished_workers: set[int] = set()
        # The newest input pass, and each worker's latest `EnterPass` message.
        self._pass = 0
        self._entered: dict[int, pb.EnterPass] = {}
        # The last step that each worker was allowed to skip since that message.
        self._passed: dict[int, int] = {}
        # For each recent pass, how many steps the job had completed when the first worker left it.
        self._left_at: dict[int, int] = {}

    @property
    def is_over(self) -> bool:
        """Whether the job has ended because a worker's script finished."""
        return bool(self.finished_workers) or self._quorum.state.job_over is not None

    def _on_epoch_begun(self, worker: int, message: pb.EpochBegun, *_: object) -> None:
        if self._quorum.state.lacks(message) and not self._rounds.follows:
            self._quorum.write(epoch=message)

    def script_ended(self, chief: int) -> None:
        self._write(pb.SCRIPT_ENDS, 0, 0, chief)

    def left(self, worker: int, goodbye: pb.Goodbye) -> None:
        """Records `worker`'s fault, and makes the others exit in a `fit` that it has skipped."""
        fit, step, fault = goodbye.exited_fit, goodbye.step, goodbye.fault
        if goodbye.reason == pb.FINISHED and fit and self._step_of(pb.SCRIPT_EXITS, fit) is None:
            self._write(pb.SCRIPT_EXITS, fit, step, worker, fault)
        if fault == pb.UNKNOWN_STATUS and (step or not self.shard.config.has_rounds):
            fault = pb.NO_FAULT  # Many scripts end with `sys.exit`, as with `absl.app.run`.
        # A restarted worker skips the step with the `sys.exit`, so its success proves nothing.
        if self._quorum.state.faults.get(worker, pb.NO_FAULT) not in (fault, pb.FAILING_EXIT):
            self._write(pb.WORKER_FAILS, worker, step, worker, fault)

    def finished(self, worker: int, step: int, fault: pb.Fault = pb.NO_FAULT) -> None:
        """Ends the job because `worker`'s script finished after `step` steps."""
        self.finished_workers.add(worker)
        if step:
            self._rounds.finished.add(worker)
        # A script that exits before its first step does not determine the job's length.
        end, over = self._rounds.end(step), self._quorum.state.job_over
        if step and (over is None or (end, worker) < (over.step, over.worker)):
            self._write(pb.JOB_ENDS, 0, end, worker, fault)

    # Input of unknown length.

    def _on_enter_pass(self, worker: int, message: pb.EnterPass, *_: object) -> tuple[Closed, ...]:
        """Handles a worker's report that it has entered an input pass or run out of input.

        Entering a new pass ends all earlier passes, so rounds wait again for the workers that had
        run out of input.
        """
        input_pass = message.input_pass
        self._entered[worker], self._passed[worker] = message, -1
        if not self._rounds.follows and input_pass > self._quorum.state.message.entered_pass:
            there = {w for w, one in self._entered.items() if one.input_pass >= input_pass}
            if self._quorum.allows(there):
                self._quorum.write(entered_pass=input_pass)
        if input_pass > self._pass:
            earlier = [*self._left_at.items()][-_KEPT_PASSES:]
            self._left_at = dict(earlier) | {self._pass: self._rounds.runs_over}
            without_input = self._without_input()
            if without_input and self._step_of(pb.PASS_ENDS, self._pass) is None:
                # The workers without input are waiting for this decision.
                self._end_abandoned(self._pass, min(without_input.values()))
            self._pass = input_pass
            self._rounds.expect_input()
        if not message.HasField("end") or worker not in self._roster.expected:
            return ()
        if input_pass == self._pass:
            self._rounds.do_without_input(worker, message.end, message.counts_as_zeros)
            self.decide()
        elif self._step_of(pb.PASS_ENDS, input_pass) is None:
            self._end_abandoned(input_pass, message.end)
        elif all(self._is_past(w, message) for w in self._roster.counted):
            # End the pass earlier: no worker has input for the remaining steps.
            last = max(message.end, self._rounds.furthest)
            if last < (self._step_of(pb.PASS_ENDS, input_pass) or 0):
                self._write(pb.PASS_ENDS, input_pass, last)
        return self._rounds.tick(self._clock())

    def _end_abandoned(self, input_pass: int, first_without_input: int) -> None:
        """Ends a pass that a worker has left before its own input ended.

        Keras does that after as many steps as the first epoch had. The steps that the worker has
        completed until then belong to the pass, so the workers without input must replay them.
        """
        step = max(first_without_input, self._left_at.get(input_pass, 0))
        self._write(pb.PASS_ENDS, input_pass, step)

    def decide(self) -> None:
        """Chooses the step at which the input pass ends, once no worker has input left.

        After an event, the caller must call this before it closes any slice.
        """
        without_input, counted = self._without_input(), self._roster.counted
        if not without_input or not counted:
            return
        rounds, end = self._rounds, self._step_of(pb.PASS_ENDS, self._pass)
        first, left = min(without_input.values()), counted - without_input.keys()
        is_common = any(self._entered[w].is_common for w in without_input)
        if is_common:
            # All workers read the same input, so slower workers will run out at the same step.
            left -= {w for w in left if rounds.position(w) < first}
        elif self._hello.waits_for_absent and not rounds.finished:
            # An absent worker's own input may be the longest one.
            left = frozenset(range(rounds.num_workers)).difference(without_input)
        if not left:
            # This may replace a later end: any worker that had started a later step has
            # disconnected. The slices that it closed count toward the first step of the next pass.
            last = max(rounds.runs_over, *(without_input.get(w, first) for w in counted))
            if end is None or last < end:
                self._write(pb.PASS_ENDS, self._pass, last)
        elif end is None and is_common:
            self._write(pb.PASS_ENDS, self._pass, rounds.end(first))

    def let_pass(self) -> None:
        """Lets workers without input skip a completed step that had no all-reduce.

        The aggregator normally does not announce such steps, because each worker computes them
        itself. A worker without input cannot, and would block the next all-reduce.
        """
        rounds = self._rounds
        for worker, message in self._entered.items():
            step, is_without = rounds.position(worker), message.HasField("end")
            if is_without and max(message.end, rounds.runs_announced) <= step < rounds.runs_over:
                end = self._step_of(pb.PASS_ENDS, message.input_pass)
                if (end is None or step < end) and step != self._passed[worker]:
                    self._passed[worker] = step
                    reply = pb.StepOver(step=step, all_reduces=0, sent=True)
                    self._streams.tell(worker, pb.ToWorker(step_over=reply))

    def _is_past(self, worker: int, other: pb.EnterPass) -> bool:
        """Returns whether `worker` has left the input pass in `other`, or is out of input in it.

        Running out of input counts only if it happened at or before step `other.end`.
        """
        message = self._entered.get(worker, pb.EnterPass())
        is_without = message.input_pass == other.input_pass and message.HasField("end")
        return message.input_pass > other.input_pass or (is_without and message.end <= other.end)

    def _without_input(self) -> dict[int, int]:
        """Maps each worker that ran out of input in this pass to its first step without input."""
        reports = self._entered.items()
        return {w: s.end for w, s in reports if s.input_pass == self._pass and s.HasField("end")}

    # Helpers.

    def _step_of(self, kind: pb.Change, about: int) -> int | None:
        return self._quorum.state.step_of(kind, about)

    def _write(
        self, kind: pb.Change, about: int, step: int, worker: int = 0, fault: pb.Fault = pb.NO_FAULT
    ) -> None:
        if not self._rounds.follows:
            self._log(_LOG_LINES[kind].format(about=about, step=step, worker=worker))
            entry = pb.StepDecision(kind=kind, about=about, step=step, worker=worker, fault=fault)
            self._quorum.write(decided=self._quorum.state.decided_with(entry))
