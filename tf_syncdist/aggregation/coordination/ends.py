"""Decides at which step an input pass or the whole job ends."""

from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_SAID = {
    pb.RATES_AGREED: "workers synchronize their learning rates in fit {about} after {run} steps",
    pb.PASS_ENDS: "input pass {about} ends at step {run}",
    pb.RUNS_END: "the job ends after {run} steps because worker {worker}'s script finished",
}


class Ends(JobPart):
    """Chooses the end step of input passes and of the job, and records it in the job metadata.

    Only the coordinator shard decides, because it takes part in every all-reduce. It chooses a step
    that no worker can have started, and workers receive the decision before any result that would
    let them start that step.

    A worker reports the first step for which it has no input, usually while it is still computing
    its last batch. The other workers continue as long as enough of them remain to close a round,
    unless all workers read the same input.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(epoch_begun=self._on_epoch_begun, enter_pass=self._on_enter_pass)
        self._is_over = False
        # The newest input pass, and each worker's latest `EnterPass` message.
        self._pass = 0
        self._said: dict[int, pb.EnterPass] = {}
        # The last step that each worker was allowed to skip since that message.
        self._passed: dict[int, int] = {}

    @property
    def is_over(self) -> bool:
        """Whether the job has ended because a worker's script finished."""
        return self._is_over or self._quorum.state.job_over is not None

    def _on_epoch_begun(self, worker: int, message: pb.EpochBegun, *_: object) -> None:
        if self._quorum.state.lacks(message) and not self._rounds.follows:
            self._quorum.write(epoch=message)

    def agree_on_rates(self, worker: int, run: int) -> None:
        """Schedules a learning-rate synchronization after callbacks set diverging rates."""
        epoch = self._quorum.state.epoch
        if epoch.fit and run >= epoch.run and self._run_of(pb.RATES_AGREED, epoch.fit) is None:
            self._write(pb.RATES_AGREED, epoch.fit, self._rounds.end(run), worker)

    def finished(self, worker: int, run: int) -> None:
        """Ends the job because `worker`'s script finished after `run` steps."""
        self._is_over = True
        # A script that exits before its first step does not determine the job's length.
        end, over = self._rounds.end(run), self._quorum.state.job_over
        if run and (over is None or (end, worker) < (over.run, over.worker)):
            self._write(pb.RUNS_END, 0, end, worker)

    # Input of unknown length.

    def _on_enter_pass(self, worker: int, said: pb.EnterPass, *_: object) -> tuple[Closed, ...]:
        """Handles a worker's report that it has entered an input pass or run out of input.

        Entering a new pass ends all earlier passes, so rounds wait again for the workers that had
        run out of input.
        """
        input_pass = said.input_pass
        self._said[worker], self._passed[worker] = said, -1
        if not self._rounds.follows and input_pass > self._quorum.state.message.entered_pass:
            there = {w for w, one in self._said.items() if one.input_pass >= input_pass}
            if self._quorum.allows(there):
                self._quorum.write(entered_pass=input_pass)
        if input_pass > self._pass:
            without_input = self._without_input()
            if without_input and self._run_of(pb.PASS_ENDS, self._pass) is None:
                # The workers without input are waiting for this decision.
                self._write(pb.PASS_ENDS, self._pass, min(without_input.values()))
            self._pass = input_pass
            self._rounds.expect_input()
        if not said.HasField("end") or worker not in self._roster.present:
            return ()
        if input_pass == self._pass:
            self._rounds.do_without_input(worker, said.end)
            self.decide()
        elif self._run_of(pb.PASS_ENDS, input_pass) is None:
            # The workers that are already in a newer pass did not execute this step.
            self._write(pb.PASS_ENDS, input_pass, said.end)
        elif all(self._is_past(w, said) for w in self._roster.counted):
            # End the pass earlier: no worker has input for the remaining steps.
            last = max(said.end, self._rounds.furthest)
            if last < (self._run_of(pb.PASS_ENDS, input_pass) or 0):
                self._write(pb.PASS_ENDS, input_pass, last)
        return self._rounds.tick(self._clock())

    def decide(self) -> None:
        """Chooses the step at which the input pass ends, once too few workers have input left.

        After an event, the caller must call this before it closes any slice.
        """
        without_input, counted = self._without_input(), self._roster.counted
        if not without_input or not counted:
            return
        rounds, end = self._rounds, self._run_of(pb.PASS_ENDS, self._pass)
        first, left = min(without_input.values()), counted - without_input.keys()
        is_common = any(self._said[w].is_common for w in without_input)
        if is_common:
            # All workers read the same input, so slower workers will run out at the same step.
            left -= {w for w in left if rounds.position(w) < first}
        if not left:
            # This may replace a later end: any worker that had started a later step has
            # disconnected. The slices that it closed count toward the first step of the next pass.
            last = max(rounds.runs_over, *(without_input.get(w, first) for w in counted))
            if end is None or last < end:
                self._write(pb.PASS_ENDS, self._pass, last)
        elif end is None and (is_common or len(left) < rounds.replicas_to_aggregate):
            self._write(pb.PASS_ENDS, self._pass, rounds.end(first))

    def let_pass(self) -> None:
        """Lets workers without input skip a completed step that had no all-reduce.

        The service normally does not announce such steps, because each worker computes them itself.
        A worker without input cannot, and would block the next all-reduce.
        """
        rounds = self._rounds
        for worker, said in self._said.items():
            run, is_without = rounds.position(worker), said.HasField("end")
            if is_without and max(said.end, rounds.runs_announced) <= run < rounds.runs_over:
                end = self._run_of(pb.PASS_ENDS, said.input_pass)
                if (end is None or run < end) and run != self._passed[worker]:
                    self._passed[worker] = run
                    told = pb.RunOver(run=run, exchanges=0, sent=True)
                    self._streams.tell(worker, pb.ToWorker(run_over=told))

    def _is_past(self, worker: int, other: pb.EnterPass) -> bool:
        """Returns whether `worker` has left the input pass in `other`, or is out of input in it.

        Running out of input counts only if it happened at or before step `other.end`.
        """
        said = self._said.get(worker, pb.EnterPass())
        is_without = said.input_pass == other.input_pass and said.HasField("end")
        return said.input_pass > other.input_pass or (is_without and said.end <= other.end)

    def _without_input(self) -> dict[int, int]:
        """Maps each worker that ran out of input in this pass to its first step without input."""
        said = self._said.items()
        return {w: s.end for w, s in said if s.input_pass == self._pass and s.HasField("end")}

    # Helpers.

    def _run_of(self, kind: pb.Change, about: int) -> int | None:
        return self._quorum.state.run_of(kind, about)

    def _write(self, kind: pb.Change, about: int, run: int, worker: int = 0) -> None:
        if not self._rounds.follows:
            self._log(_SAID[kind].format(about=about, run=run, worker=worker))
            entry = pb.FromRun(kind=kind, about=about, run=run, worker=worker)
            self._quorum.write(decided=self._quorum.state.decided_with(entry))
