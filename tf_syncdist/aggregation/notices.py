"""Log lines for users about lost workers and about workers that block the job."""

from collections.abc import Collection, Mapping

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.control.failure_detector import FailureDetector
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_NOTICE_SECONDS = 10.0

# A job that is stopped as a whole may still complete this many rounds, within this time.
_STOPPING_ROUNDS, _STOPPING_SECONDS = 3, 2.0


class Notices(JobPart):
    def __init__(self, shard: Shard, detector: FailureDetector) -> None:
        super().__init__(shard)
        self._detector = detector
        # For each pending wait: when it started, and when it was last reported.
        self._waits: dict[str, tuple[float, float]] = {}
        # The round and the time after which the job has evidently outlasted a worker that left.
        self._continues_after: tuple[int, float] | None = None

    def tell(self, text: str, is_for_any_worker: bool = False) -> None:
        """Sends a log line to all workers. Only shard 0 sends, to avoid duplicates."""
        if not self._hello.shard:
            notice = pb.Notice(text=text, is_for_any_worker=is_for_any_worker)
            self._streams.tell_all(pb.ToWorker(notice=notice))

    def describe(self, worker: int) -> str:
        return f"worker {worker} ({self.last_seen(worker)})"

    def last_seen(self, worker: int) -> str:
        """Returns a worker's address and when it was last heard from, for a log line."""
        member = self._members.get(worker)
        if member is None:
            # After a failover, the worker may have trained at the previous aggregator.
            return "not reconnected yet" if self._rounds.inherited_rounds else "never seen"
        seconds = max(0.0, self._clock() - self._detector.last_heard.get(worker, self._clock()))
        address = f"{member.address}, " if member.address else ""
        return f"{address}last seen {seconds:.0f} s ago"

    def gone(self, worker: int, why: str) -> None:
        others = self._roster.expected - {worker}
        self._announce(f"worker {worker} {why}; {self._outlook(others)}", others)

    def left(self, worker: int, reason: str) -> None:
        """Like `gone`, after a signal or an error that may be about to end all workers."""
        self._announce(f"worker {worker} has left ({reason})", self._roster.expected - {worker})
        rounds = self._rounds.runs_over + _STOPPING_ROUNDS
        self._continues_after = (rounds, self._clock() + _STOPPING_SECONDS)

    def _outlook(self, workers: Collection[int]) -> str:
        if not workers:
            return "no worker is left"
        config = self.shard.config
        # Gossip workers continue without a quorum.
        if self._lacks_quorum and config.is_coordinator and not config.is_gossip:
            return "no quorum, so training pauses until enough workers reconnect"
        behind = {*workers} & self._roster.catching_up if config.has_rounds else set()
        count = len(workers) - len(behind)
        if self._rounds.awaits_absent and count < self._hello.num_workers:
            return "training waits for all workers, because none can take another's examples"
        text = f"continuing with {count} of {self._hello.num_workers} workers"
        return f"{text}, and {len(behind)} catching up" if behind else text

    def _announce(self, text: str, audience: Collection[int]) -> None:
        if self._quorum.state.job_failure is not None:
            # The other workers are about to exit with its error.
            return
        self._log(text)
        if audience:
            self.tell(text)

    def _announce_continuation(self) -> None:
        if self._continues_after is not None:
            rounds, time = self._continues_after
            if self._rounds.runs_over > rounds and self._clock() >= time:
                self._continues_after = None
                self._announce(self._outlook(self._roster.expected), self._roster.expected)

    def look(
        self, others: Mapping[str, Collection[int]], reported: Mapping[str, Collection[int]]
    ) -> None:
        """Reports which workers the job is waiting for, every ten seconds per blocked operation.

        Args:
            others: Maps the description of each pending operation, other than the current round, to
                the workers that it is waiting for.
            reported: The same from the workers' heartbeats; used if nothing else explains a wait.
        """
        self._announce_continuation()
        rounds, now = self._rounds, self._clock()
        step = rounds.runs_over
        count, missing = rounds.arrived(step), {*rounds.missing(step), *rounds.lacking()}
        waits = [(what, "", workers) for what, workers in others.items()]
        # The remaining workers may still be waiting for another shard's part of the last round.
        is_training = rounds.rounds > 0 and self._quorum.state.job_over is None
        if count or (is_training and self._lacks_quorum):
            needed = rounds.plan.count if rounds.plan else rounds.replicas_to_aggregate
            detail = f": {count} of {needed} contributions"
            if not self._quorum.allows(self._roster.voting):
                detail = ": no quorum"
            waits.append((f"round {step}", detail, missing))
        if not any(workers for _, _, workers in waits):
            waits = [(what, "", workers) for what, workers in reported.items()]
        before, self._waits = self._waits, {}
        for what, detail, workers in waits:
            if workers:
                since, logged_at = self._waits[what] = before.get(what, (now, now))
                if now - logged_at >= _NOTICE_SECONDS:
                    self._waits[what] = (since, now)
                    names = ", ".join(self.describe(w) for w in sorted(workers))
                    # Without a quorum, a lost chief has no successor that would log this.
                    self.tell(
                        f"{what}{detail} after {now - since:.0f} s; waiting for {names}",
                        is_for_any_worker=self._lacks_quorum,
                    )

    @property
    def _lacks_quorum(self) -> bool:
        """Whether the job has started, and too few of its members are responsive."""
        return self._quorum.state.message.has_begun and not self._quorum.allows(
            self._roster.responsive
        )
