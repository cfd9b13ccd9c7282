"""Passes the workers' reports to the count of examples, and warns of what it finds."""

import collections
from collections.abc import Callable, Mapping

from tf_syncdist.aggregation.data_checks.biased_drops import BiasedDrops
from tf_syncdist.aggregation.rounds.round_events import Progress
from tf_syncdist.aggregation.rounds.worker_times import was_on_time
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.observability import examples
from tf_syncdist.option_table import Trait, traits_named
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# In fewer updates, one pause or one compilation could make up that fraction.
_WARNED_FRACTION, _MIN_UPDATES = examples.WARNED_FRACTION, 50
# A worker whose examples cannot move must be late for most of this many consecutive rounds.
_FIXED_ROUNDS = 16
# A late worker is slow if its typical step is longer by this factor and this time. That median
# needs this many updates, because it may begin with the steps of an earlier `fit`.
_SLOW, _MIN_LAG_SECONDS, _TIMED_UPDATES = 1.25, 0.01, 20


class LeftOutExamples(JobPart):
    """Gives each warning once. Only the coordinator calls it."""

    def __init__(self, shard: Shard, tell: Callable[[str], None]) -> None:
        super().__init__(shard)
        self._tell, self._ledger = tell, shard.rounds.examples
        self._bias = None if shard.waits_for_all or shard.rounds.pauses else BiasedDrops()
        self._late_rounds = collections.Counter[int]()
        self._named: set[int] = set()

    def set_shares(self, step: int, shares: tuple[int, ...]) -> None:
        """Records the shares of a round. Times with other shares no longer apply."""
        if shares != self._ledger.shares:
            self._ledger.shares = shares
            self._rounds.worker_times.start_period(step)
            self._bias = self._bias and BiasedDrops()

    def record(self, worker: int, report: pb.StepFinished, progress: Progress) -> None:
        if not report.HasField("input") or report.outcome == pb.MISSED:
            return
        given = report.input
        if given.is_skipped:
            self._ledger.add_omitted(worker, report)
        elif given.is_accumulating and report.outcome == pb.REPLAYED:
            self._ledger.add_replayed(worker, report)
        if progress.unused is not None:
            self._record_round(worker, report, progress.unused)
        is_typical = not (report.is_first or report.has_compiled or report.nonfinite)
        if self._bias and is_typical and report.all_reduces and report.outcome != pb.REPLAYED:
            is_late = not was_on_time(report)
            if found := self._bias.add(worker, given.example_size, given.seconds, is_late):
                self._bias = None
                self._tell(f"{found}. {examples.remedy_for_bias(self.shard.traits)}")

    def _record_round(
        self, first: int, report: pb.StepFinished, unused: Mapping[int, tuple[float, bool]]
    ) -> None:
        shard, ledger = self.shard, self._ledger
        shard.traits = job = traits_named([*self._hello.traits, *report.input.traits])
        if report.all_reduces > 1 and not job & {Trait.LOW_RANK, Trait.ELASTIC}:
            shard.traits |= {Trait.NEEDS_ALL_WORKERS}
        present = frozenset() if shard.waits_for_all else self._roster.has_state
        latest = ledger.add_round(self._quorum.state.epoch.fit, report, unused, present)
        if report.input.why_fixed and report.all_reduces:
            self._late_rounds.update(present.intersection(unused) - self._named)
            self._check_fixed_parts(report.input.why_fixed)
        if latest.is_routine and latest.updates >= _TIMED_UPDATES:
            busy = self._rounds.worker_times.busy_seconds
            limit = max(_SLOW * busy(first), busy(first) + _MIN_LAG_SECONDS)
            latest.is_routine = all(busy(worker) <= limit for worker in unused)
        count = examples.ExampleCount.of(latest)
        unusual = count._replace(nonfinite=0.0) if count.nonfinite <= count.rescaling else count
        is_much = latest.updates >= _MIN_UPDATES and unusual.fraction > _WARNED_FRACTION
        may_warn = is_much and not any(each.has_warned for each in ledger.counts)
        if may_warn and (found := examples.describe([count])):
            latest.has_warned = True
            cause = max(examples.CAUSES, key=lambda name: getattr(unusual, name))
            cause = "overflow" if cause == "nonfinite" and count.rescaling else cause
            self._tell(f"training has so far {found}. {examples.remedy(job, cause)}")

    def _check_fixed_parts(self, why: str) -> None:
        for worker in [w for w, late in self._late_rounds.items() if 2 * late > _FIXED_ROUNDS]:
            self._named.add(worker)
            del self._late_rounds[worker]
            self._tell(
                f"worker {worker} is too late for most steps, and no other worker gets its "
                f"examples, because {why}. The model may never be trained on them. "
                f"{examples.remedy(self.shard.traits)}"
            )
        if not self._rounds.rounds % _FIXED_ROUNDS:
            self._late_rounds.clear()
