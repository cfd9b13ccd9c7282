"""Where input passes and the job end."""

from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_SAID = {
    pb.RATES_AGREED: "workers agree on learning rates in training {about} after {run} run(s)",
    pb.PASS_ENDS: "input pass {about} ends at run {run}",
    pb.RUNS_END: "the job ends with worker {worker}'s program, after {run} run(s)",
}


class Ends(JobPart):
    """Decides where something ends, and writes it into the job's state.

    The first shard does so alone, because it has a part of every exchange. Nobody can have begun
    the run before which something ends, and whoever gets a result with which it could has been told
    before.

    A worker says from which run on it has no input, most often while it still computes with its
    last batch. The others go on without it as long as they are enough to close a round, unless all
    read the same.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(epoch_begun=self._on_epoch_begun, enter_pass=self._on_enter_pass)
        self._is_over = False
        # The newest input pass, and what each worker has said last of its own.
        self._pass = 0
        self._said: dict[int, pb.EnterPass] = {}
        # The last run that each worker was let pass since.
        self._passed: dict[int, int] = {}

    @property
    def is_over(self) -> bool:
        """Whether a worker's program is done, and the job with it."""
        return self._is_over or self._quorum.state.job_over is not None

    def _on_epoch_begun(self, worker: int, message: pb.EpochBegun, *_: object) -> None:
        if self._quorum.state.lacks(message) and not self._rounds.follows:
            self._quorum.write(epoch=message)

    def agree_on_rates(self, worker: int, run: int) -> None:
        """Has workers agree on learning rates, as callbacks have set different ones in a run."""
        epoch = self._quorum.state.epoch
        if epoch.fit and run >= epoch.run and self._run_of(pb.RATES_AGREED, epoch.fit) is None:
            self._write(pb.RATES_AGREED, epoch.fit, self._rounds.end(run), worker)

    def finished(self, worker: int, run: int) -> None:
        """Takes note that a worker's program is done, and the job with it."""
        self._is_over = True
        # A program that ends before its first run says nothing about how long the job is.
        end, over = self._rounds.end(run), self._quorum.state.job_over
        if run and (over is None or (end, worker) < (over.run, over.worker)):
            self._write(pb.RUNS_END, 0, end, worker)

    # Input of unknown length.

    def _on_enter_pass(self, worker: int, said: pb.EnterPass, *_: object) -> tuple[Closed, ...]:
        """Takes note that a worker takes no more input in earlier passes, or has none in its own.

        Everything before the end of earlier ones is over, and who had no more input for them may
        have some again.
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
                # They wait for a decision.
                self._write(pb.PASS_ENDS, self._pass, min(without_input.values()))
            self._pass = input_pass
            self._rounds.expect_input()
        if not said.HasField("end") or worker not in self._roster.present:
            return ()
        if input_pass == self._pass:
            self._rounds.do_without_input(worker, said.end)
            self.decide()
        elif self._run_of(pb.PASS_ENDS, input_pass) is None:
            # Whoever is in a newer pass has not been in this run.
            self._write(pb.PASS_ENDS, input_pass, said.end)
        elif all(self._is_past(w, said) for w in self._roster.counted):
            # It was to end later, with runs for which nobody has input.
            last = max(said.end, self._rounds.furthest)
            if last < (self._run_of(pb.PASS_ENDS, input_pass) or 0):
                self._write(pb.PASS_ENDS, input_pass, last)
        return self._rounds.tick(self._clock())

    def decide(self) -> None:
        """Decides where the input pass ends, once too few workers have input left.

        To be called before any slice closes because of what has happened.
        """
        without_input, counted = self._without_input(), self._roster.counted
        if not without_input or not counted:
            return
        rounds, end = self._rounds, self._run_of(pb.PASS_ENDS, self._pass)
        first, left = min(without_input.values()), counted - without_input.keys()
        is_common = any(self._said[w].is_common for w in without_input)
        if is_common:
            # Who has yet to come that far will find no more there.
            left -= {w for w in left if rounds.position(w) < first}
        if not left:
            # Also if the end was to be later: whoever had begun a run after this one is gone.
            # Slices that it has closed count for the first run of the next pass.
            last = max(rounds.runs_over, *(without_input.get(w, first) for w in counted))
            if end is None or last < end:
                self._write(pb.PASS_ENDS, self._pass, last)
        elif end is None and (is_common or len(left) < rounds.replicas_to_aggregate):
            self._write(pb.PASS_ENDS, self._pass, rounds.end(first))

    def let_pass(self) -> None:
        """Tells workers without input that the run that they are in is over, if it is.

        A run without an exchange is not said to be over while workers could compute it. Who has no
        input for it cannot, and might be the one that the next exchange waits for.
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
        """Returns whether a worker has no input in a pass from where another one has none."""
        said = self._said.get(worker, pb.EnterPass())
        is_without = said.input_pass == other.input_pass and said.HasField("end")
        return said.input_pass > other.input_pass or (is_without and said.end <= other.end)

    def _without_input(self) -> dict[int, int]:
        """Returns from which run of the newest pass on a worker has no input, if any has none."""
        said = self._said.items()
        return {w: s.end for w, s in said if s.input_pass == self._pass and s.HasField("end")}

    # How.

    def _run_of(self, kind: pb.Change, about: int) -> int | None:
        return self._quorum.state.run_of(kind, about)

    def _write(self, kind: pb.Change, about: int, run: int, worker: int = 0) -> None:
        if not self._rounds.follows:
            self._log(_SAID[kind].format(about=about, run=run, worker=worker))
            entry = pb.FromRun(kind=kind, about=about, run=run, worker=worker)
            self._quorum.write(decided=self._quorum.state.decided_with(entry))
