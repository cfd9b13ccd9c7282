"""Log lines for users about lost workers and about workers that block the job."""

from collections.abc import Collection, Mapping

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.control.failure_detector import FailureDetector
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_NOTICE_SECONDS = 10.0


class Notices(JobPart):
    def __init__(self, shard: Shard, detector: FailureDetector) -> None:
        super().__init__(shard)
        self._detector = detector
        # For each pending wait: when it started, and when it was last reported.
        self._waits: dict[str, tuple[float, float]] = {}

    def tell(self, text: str) -> None:
        """Sends a log line to all workers. Only shard 0 sends, to avoid duplicates."""
        if not self._hello.shard:
            self._streams.tell_all(pb.ToWorker(notice=pb.Notice(text=text)))

    def describe(self, worker: int) -> str:
        return f"worker {worker} ({self.last_seen(worker)})"

    def last_seen(self, worker: int) -> str:
        """Returns a worker's address and when it was last heard from, for a log line."""
        member = self._members.get(worker)
        if member is None:
            return "never seen"
        seconds = max(0.0, self._clock() - self._detector.last_heard.get(worker, self._clock()))
        address = f"{member.address}, " if member.address else ""
        return f"{address}last seen {seconds:.0f} s ago"

    def gone(self, worker: int, why: str) -> None:
        left, total = len(self._roster.present - {worker}), self._hello.num_workers
        text = f"worker {worker} {why}; continuing with {left} of {total} workers"
        self._log(text)
        if left:
            self.tell(text)

    def look(self, others: Mapping[str, Collection[int]]) -> None:
        """Reports which workers the job is waiting for, every ten seconds per blocked operation.

        Args:
            others: Maps the description of each pending operation, other than the current round, to
                the workers that it is waiting for.
        """
        rounds, now = self._rounds, self._clock()
        run = rounds.runs_over
        count, missing = rounds.arrived(run), {*rounds.missing(run), *rounds.lacking()}
        waits = [(what, "", workers) for what, workers in others.items()]
        if count:
            needed = rounds.plan.count if rounds.plan else rounds.replicas_to_aggregate
            detail = f": {count} of {needed} contributions"
            if not self._quorum.allows(self._roster.voting):
                detail = ": no quorum"
            waits.append((f"round {run}", detail, missing))
        before, self._waits = self._waits, {}
        for what, detail, workers in waits:
            if workers:
                since, said = self._waits[what] = before.get(what, (now, now))
                if now - said >= _NOTICE_SECONDS:
                    self._waits[what] = (since, now)
                    names = ", ".join(self.describe(w) for w in sorted(workers))
                    self.tell(f"{what}{detail} after {now - since:.0f} s; waiting for {names}")
