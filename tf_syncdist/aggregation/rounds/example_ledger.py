"""Counts the examples of each `fit`, and those that have reached no update. No I/O or clocks.

The first report of a round has the size of its batch. The part of a worker that is not in the
round follows from the shares, and counts by the fraction of the gradients that lacks it.
"""

import collections
import copy
from collections.abc import Collection, Iterable, Mapping

from tf_syncdist.proto import tf_syncdist_pb2 as pb

# The job state carries the counts, so those of older `fit` calls are merged.
_MAX_COUNTS = 16
_SUMMED = ("updates", "total", "late", "absent", "nonfinite", "rescaling")
# A healthy job skips this many steps while its loss scale settles, and this fraction of later ones.
_SETTLING_STEPS, _RESCALING_FRACTION = 16, 0.01


class ExampleLedger:
    """The job's only count of examples. `parts` of a batch make an update.

    Attributes:
        counts: One for each recent `fit`, oldest first.
        shares: The workers' shares in the latest round; empty if they are equal.
        absent: The workers that were absent from that round.
    """

    def __init__(self, num_workers: int, parts: int, is_elastic: bool = False) -> None:
        self._num_workers, self._parts, self._is_elastic = num_workers, parts, is_elastic
        self.counts: list[pb.ExampleCount] = []
        self.shares: tuple[int, ...] = ()
        self.absent: set[int] = set()
        # The steps that have accumulated gradients for the next update, and their examples.
        self._held_steps = self._held_examples = 0
        self._replayed = collections.defaultdict[int, float](float)

    def restore(self, stored: Iterable[pb.ExampleCount]) -> None:
        """Adopts the newest version of each count in a job state and in the workers' snapshots."""
        ordered = sorted(stored, key=lambda count: (count.first_step, count.next_step))
        newest = {count.first_step: count for count in ordered if count.total}
        self.counts = [copy.copy(count) for count in newest.values()]

    def add_round(
        self,
        fit: int,
        report: pb.StepFinished,
        unused: Mapping[int, tuple[float, bool]],
        present: Collection[int],
    ) -> pb.ExampleCount:
        """Counts a step when the first worker has completed it; returns the count of its `fit`.

        Args:
            fit: The number of the current `fit`.
            report: That worker's report.
            unused: See `Progress.unused`.
            present: The workers that count as late, and not as absent, if a round lacks them.
        """
        count, size = self._count_for(fit, report), report.input.batch_size
        given = report.input
        if not report.all_reduces or given.is_accumulating:
            self._held_steps += 1
            if given.has_overflowed:
                count.total += size or 1
                self._add_overflow(count, size or 1)
            else:
                self._held_examples += size or 1
            return count
        # The update includes the steps that have accumulated gradients, or that a failover hides.
        usual = round((count.next_step - count.first_step) / count.updates) if count.updates else 0
        steps, count.next_step = max(report.step + 1 - count.next_step, 0), report.step + 1
        # In batches of this step's size, because the last one of an epoch may be short.
        unreported, previous = steps - self._held_steps - 1, given.previous_batch_size
        earlier = self._held_examples + unreported * max(size or 1, previous)
        if unreported > 0 and previous and not self._held_steps:
            earlier -= max(size - previous, 0)
        batches = steps and 1 + earlier / (size or 1)
        # The hidden updates precede the failover, and thus the loss that may have caused it.
        hidden = max(steps - max(usual, self._held_steps + 1), 0) if usual else 0
        self._held_steps = self._held_examples = 0
        # With backup workers, a step reads more than one batch.
        read = 1.0 if self._is_elastic else self._num_workers / self._parts
        count.updates += 1
        used = (size or 1) * (1.0 if report.input.reads_next_pass else read)
        count.total += batches * used
        self.absent = {w for w, (_, withheld) in unused.items() if not (withheld or w in present)}
        lacking = {} if self._is_elastic else unused
        if report.input.is_complete:
            lacking = {w: (part, True) for w, (part, withheld) in unused.items() if withheld}
        missing = {w: fraction * self._part(w, size) for w, (fraction, _) in lacking.items()}
        dropped = sum(missing.values()) / (size or 1) / read
        for worker in filter(missing.get, missing):
            cause = "nonfinite" if unused[worker][1] else "late"
            missed = batches
            if worker in self.absent:
                cause = "absent"
                if worker not in count.absent_workers:
                    count.absent_workers.append(worker)
                    missed -= hidden
            examples = missing[worker]
            if report.input.reads_next_pass:
                examples *= _dropped_in_other_passes(dropped, read) / read
            setattr(count, cause, getattr(count, cause) + missed * examples)
            used -= examples
        if report.input.has_overflowed and batches:
            self._add_overflow(count, used)
        for worker, examples in self._replayed.items():
            count.late += examples * (1 - unused.get(worker, (0.0, False))[0])
        self._replayed.clear()
        return count

    def _add_overflow(self, count: pb.ExampleCount, examples: float) -> None:
        """Loss scaling skips only one step, and keeps the gradients that were accumulated."""
        count.nonfinite += examples
        healthy = count.total * (_SETTLING_STEPS / max(count.updates, 1) + _RESCALING_FRACTION)
        if count.rescaling + examples <= healthy:
            count.rescaling += examples

    def add_replayed(self, worker: int, report: pb.StepFinished) -> None:
        """Records a microbatch that a worker lacks, in case it is in time for the update."""
        is_current = bool(self.counts) and report.step >= self.counts[-1].next_step
        if is_current and not (report.input.is_complete or report.input.has_overflowed):
            self._replayed[worker] += self._part(worker, report.input.batch_size)

    def add_omitted(self, worker: int, report: pb.StepFinished) -> None:
        """Counts what a worker has not computed of its own part, unless that was late anyway."""
        count = next((c for c in reversed(self.counts) if c.first_step <= report.step), None)
        if count is None or self._is_elastic or report.outcome != pb.CONTRIBUTED:
            return
        part = 0 if report.input.has_overflowed else self._part(worker, report.input.batch_size)
        count.late += part * report.input.is_skipped

    def _part(self, worker: int, size: int) -> float:
        """Returns a worker's examples of a batch, as `assignment.bounds` divides it."""
        before, own, total = worker, 1, self._parts
        if self.shares:
            before, own, total = sum(self.shares[:worker]), self.shares[worker], sum(self.shares)
        if not size or self._parts != self._num_workers:
            return (size or 1) * own / total
        return (before + own) * size // total - before * size // total

    def _count_for(self, fit: int, report: pb.StepFinished) -> pb.ExampleCount:
        counts, in_batches = self.counts, not report.input.batch_size
        if not counts or (counts[-1].fit, counts[-1].in_batches) != (fit, in_batches):
            counts.append(pb.ExampleCount(fit=fit, in_batches=in_batches))
            counts[-1].first_step = counts[-1].next_step = report.step
            counts[-1].is_routine = self._parts < self._num_workers
            self._held_steps = self._held_examples = 0
        if len(counts) > _MAX_COUNTS:
            # Of three counts, two have the same unit.
            units = [count.in_batches for count in counts[:3]]
            older, newer, *_ = (n for n in range(3) if units.count(units[n]) > 1)
            kept, merged = counts[older], counts.pop(newer)
            for name in _SUMMED:
                setattr(kept, name, getattr(kept, name) + getattr(merged, name))
            kept.absent_workers[:] = {*kept.absent_workers, *merged.absent_workers}
            kept.has_warned |= merged.has_warned
            kept.is_routine &= merged.is_routine
        return counts[-1]


def _dropped_in_other_passes(dropped: float, passes: float) -> float:
    """Returns the chance that an epoch of `passes` reshuffled passes misses a dropped example.

    The last pass is incomplete, and each pass drops the fraction `dropped` of what it reads.
    """
    whole, rest = divmod(passes, 1)
    return float(dropped ** (whole - 1)) * (1 - rest * (1 - dropped))
