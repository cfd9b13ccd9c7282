"""Carries the workers' round counts across failovers. No I/O, clocks or locks.

A worker's snapshot has only the counts of its current incarnation, and a lost worker sends none. So
the coordinator adds a tally of each worker to the job state, whenever it writes one anyway.
"""

from collections.abc import Mapping

from tf_syncdist.aggregation.rounds.round_events import Outcome
from tf_syncdist.aggregation.rounds.round_state import RoundState
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class Tallies:
    """Saves and restores the `counts` of a shard's rounds."""

    def __init__(self, rounds: RoundState, waits_for_all: bool) -> None:
        self._rounds, self._waits_for_all = rounds, waits_for_all
        self._incarnations: dict[int, int] = {}
        # The counts of each worker's earlier incarnations.
        self._earlier: dict[int, pb.RoundCounts] = {}

    def add_to(self, state: pb.JobState) -> None:
        """Replaces the tallies in a job state that is about to be published."""
        if not self._rounds.rounds:
            return
        del state.tallies[:], state.examples[:]
        state.examples.extend(self._rounds.examples.counts)
        for worker, counts in enumerate(self._rounds.counts):
            state.tallies.add(
                incarnation=self._incarnations.get(worker, 0),
                total=self._total(worker),
                earlier=self._earlier.get(worker),
                uncounted=counts.uncounted,
            )

    def restore(self, state: pb.JobState, survivors: Mapping[int, int]) -> None:
        """Adopts a recovered job's tallies. The caller must then `enter` each connected worker.

        Args:
            state: The newest job state.
            survivors: The incarnation of each worker that has sent a snapshot.
        """
        members = dict(zip(state.members, state.processes, strict=False))
        for worker, counts in enumerate(self._rounds.counts):
            tally = pb.WorkerTally(incarnation=members.get(worker, 0))
            if worker < len(state.tallies):
                tally.CopyFrom(state.tallies[worker])
            self._incarnations[worker], self._earlier[worker] = tally.incarnation, tally.earlier
            counts.outcomes = {outcome: _count(tally.total, outcome) for outcome in Outcome}
            counts.nonfinite, counts.uncounted = tally.total.nonfinite, tally.uncounted
            if worker in members and survivors.get(worker) != tally.incarnation:
                since_tally = max(0, self._rounds.rounds - sum(counts.outcomes.values()))
                if self._waits_for_all:
                    # No round closes without a member.
                    counts.outcomes[Outcome.CONTRIBUTED] += since_tally
                else:
                    counts.uncounted += since_tally

    def enter(self, worker: int, incarnation: int, snapshot: pb.WorkerSnapshot | None) -> None:
        """Registers a connected worker, with its snapshot if it comes from another aggregator."""
        if self._incarnations.setdefault(worker, incarnation) != incarnation:
            self._incarnations[worker], self._earlier[worker] = incarnation, self._total(worker)
        if snapshot is None:
            return
        counts, earlier = self._rounds.counts[worker], self._earlier.get(worker, pb.RoundCounts())
        for outcome in Outcome:
            counts.outcomes[outcome] = _count(earlier, outcome) + _count(snapshot, outcome)
        counts.nonfinite = earlier.nonfinite + snapshot.nonfinite
        # A new incarnation counts all rounds before its start as missed.
        earlier_rounds = sum(_count(earlier, outcome) for outcome in Outcome)
        counted_twice = min(snapshot.missed, earlier_rounds)
        counts.outcomes[Outcome.MISSED] -= counted_twice
        counts.former = earlier_rounds - counted_twice

    def _total(self, worker: int) -> pb.RoundCounts:
        counts = self._rounds.counts[worker]
        outcomes = {outcome.name.lower(): count for outcome, count in counts.outcomes.items()}
        return pb.RoundCounts(nonfinite=counts.nonfinite, **outcomes)


def _count(counts: pb.RoundCounts | pb.WorkerSnapshot, outcome: Outcome) -> int:
    return int(getattr(counts, outcome.name.lower()))
