"""Assigns the pieces of each global batch to workers, and drives a worker's elastic steps."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from tf_syncdist.data.shares.shares import pieces_by_speed
from tf_syncdist.step.elastic import stage_sums
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.interfaces import StepRecord
from tf_syncdist.step.runtime.speed_meter import SpeedMeter
from tf_syncdist.step.runtime.step_driver import remember_first_error
from tf_syncdist.step.runtime.step_machine import Computed, Mode
from tf_syncdist.transport.session.session import Session

# Where the step allows it, a batch has this many times more pieces than `pieces`, and one pass
# computes that many adjacent ones. That balances better, without more passes or more memory.
SUBDIVISION = 4
# A worker's speed and its waits for input are measured over this many steps.
_RECENT = 5
# Decay factor for the estimated time of a worker that is too slow to be assigned any piece, so that
# the worker eventually gets a piece and is measured again.
_FORGIVEN = 0.99
# A worker is input-bound if, in most recent steps, it waited for input longer than both
# `_WAITING_SECONDS` and the fraction `_WAITING_PART` of its compute time. It then counts as
# input-bound for the next `_READING_STEPS` steps.
_WAITING_SECONDS, _WAITING_PART, _READING_STEPS = 0.002, 0.25, 50
# Sentinel that an input-bound worker reports instead of its time per piece.
_READS = -1.0
# Number of steps for which input is prefetched.
_READ_AHEAD = 2


class Pieces:
    """Assigns the pieces (per-replica batches) of each global batch to the connected workers.

    Every worker appends a *record* to its gradients: a presence flag, its time per piece, the
    number of non-empty pieces, and the pieces that it has computed. The all-reduce sums the
    records, so all workers derive the same next assignment without another message. If pieces are
    missing, for example after a worker failure, the remaining workers compute them and run another
    all-reduce in the same step. A worker that has missed the latest summed record computes nothing
    until it receives one.

    If any worker is input-bound, pieces are split equally. A reassignment would discard prefetched
    input, and the resulting delay would trigger the next reassignment.

    Attributes:
        mine: The pieces that this worker must compute now.
        missing: The pieces whose gradients have not been aggregated yet.
        filled: Number of non-empty pieces in this worker's batch. Empty pieces come last.
        expected: This worker's predicted range of pieces, as `(start, stop, total pieces)`.
    """

    def __init__(self, worker: int, num_workers: int, count: int) -> None:
        self.mine: tuple[int, ...] = ()
        self._worker = worker
        self._num_workers = num_workers
        self._count = self.filled = count
        self.missing = set(range(count))
        self.expected = (0, 0, count)
        # Time per piece of each worker in the last all-reduce; 0 if unknown.
        self._seconds: dict[int, float] = {}
        # Number of non-empty pieces in the previous step, and the number that all workers assume.
        self._filled_before, self._usual = 0, count
        self._next_step = 0
        self._speed = SpeedMeter(_RECENT)
        self._has_waited: list[bool] = []
        self._reads_until = 0

    def begin(self, step: int) -> None:
        if step != self._next_step:
            self._seconds = {}
        self._filled_before = self.filled if self._seconds else 0
        self._next_step = step + 1
        self.begin_stage()

    def begin_stage(self) -> None:
        """Marks all parts of the global batch as not yet computed, and assigns them to workers."""
        self.missing = set(range(self._count))
        self._share_out()
        own = [piece for piece in self.mine if piece < self._usual]
        self.expected = (own[0], own[-1] + 1, self._usual) if own else (0, 0, self._usual)

    def encode_progress(
        self, pieces: Iterable[int], seconds: float, waited: float = 0.0
    ) -> np.ndarray:
        """Returns this worker's finished batch parts and speed, encoded for the all-reduce.

        It first updates the speed estimate. The record is sent with the gradients.

        Args:
            pieces: The pieces that this worker has computed.
            seconds: Their total compute time, or 0 if they were not timed.
            waited: Seconds that the worker waited for their input.
        """
        done = list(pieces)
        computed = sum(piece < self.filled for piece in done)
        if computed and seconds:
            self._speed.add(seconds, computed)
            has_waited = waited > max(_WAITING_SECONDS, _WAITING_PART * seconds)
            self._has_waited = [*self._has_waited[1 - _RECENT :], has_waited]
            if 2 * sum(self._has_waited) > _RECENT:
                self._reads_until = self._next_step + _READING_STEPS
        elif not done:
            self._speed.discount(_FORGIVEN)
        each = _READS if self._next_step < self._reads_until else self._speed.batch_seconds
        record = np.zeros(3 * self._num_workers + self._count)
        # The last batch of an epoch may be smaller than the next one.
        filled = max(self.filled, self._filled_before)
        record[self._worker : 3 * self._num_workers : self._num_workers] = (1, each, filled)
        record[3 * self._num_workers :][done] = 1
        return record

    def apply_progress(self, record: np.ndarray, is_even: bool = True) -> float:
        """Marks the pieces in an all-reduce result as done, and reassigns the missing ones.

        Args:
            record: The sum of the workers' records, possibly scaled by the aggregator.
            is_even: Whether the same workers contributed to the record and to all gradients.

        Returns:
            The factor that undoes the scaling of the gradients, or 0 if they must be discarded.
        """
        scale = float(record[: self._num_workers].max())
        if not scale:
            return 0.0
        here, seconds, filled, done = np.split(record / scale, self._num_workers * np.arange(1, 4))
        is_input_bound = seconds.min() < 0
        if is_input_bound:
            seconds[:] = 0.0
        self._seconds = {int(w): float(seconds[w]) for w in np.flatnonzero(here)}
        self._usual = max(1, round(filled.max()))
        counts = np.rint(done)
        found = set(np.flatnonzero(counts).tolist())
        # A worker that was disconnected may have used an outdated assignment, so the sum can
        # contain a piece twice. All workers detect this, discard the sum and recompute its pieces.
        counts_once = is_even and bool(found) and counts.max() == 1 and found <= self.missing
        if counts_once:
            self.missing -= found
        self._share_out()
        return 1.0 / scale if counts_once else 0.0

    def _share_out(self) -> None:
        missing, first = sorted(self.missing), 0
        # Pieces that are probably empty go to the worker with the last non-empty piece.
        filled = sum(piece < self._usual for piece in missing) or len(missing[:1])
        self.mine = ()
        for worker, count in sorted(pieces_by_speed(filled, self._seconds).items()):
            if worker == self._worker and count:
                self.mine = tuple(
                    missing[first : first + count if first + count < filled else None]
                )
            first += count


def merged(pieces: Iterable[int], max_length: int) -> list[tuple[int, int]]:
    """Joins adjacent pieces into ranges, each of which one pass computes.

    Example:

    >>> merged([0, 1, 2, 5], 2)
    [(0, 2), (2, 3), (5, 6)]
    """
    ranges: list[tuple[int, int]] = []
    for piece in pieces:
        extends = ranges and ranges[-1][1] == piece and piece - ranges[-1][0] < max_length
        ranges.append((ranges.pop()[0] if extends else piece, piece + 1))
    return ranges


class ElasticController(RunController):
    """Step controller that repeats the all-reduce until every piece of the batch is aggregated."""

    def __init__(self, session: Session, *args: Any, pieces: int, **options: Any) -> None:
        super().__init__(session, *args, **options)
        config = session.config
        self._is_new, self._timed_passes = True, 0
        self._pieces = Pieces(config.worker, config.num_workers, SUBDIVISION * pieces)
        self._passes = pieces
        self._computes: tuple[int, ...] = ()
        self._since: float | None = None
        self._total: list[np.ndarray] = []
        # Last step for which the input pipeline has prefetched this worker's pieces.
        self._prepared_until = -1

    def begin(self, traced_step: StepRecord, *shares: float) -> Mode:
        mode = super().begin(traced_step, *shares)
        if mode is not Mode.SKIP:
            self._pieces.begin(self.run)
        self._total = []
        self._record_work(0, 0.0)
        # A lagging worker needs no replay branch: it is assigned no pieces, and its all-reduces
        # return the stored sums.
        return Mode.COMPUTE if mode is Mode.REPLAY else mode

    def is_cold(self, traced_step: StepRecord) -> bool:
        """Returns whether this worker has joined a running job and is about to take its first step.

        Blocks until the job has started.
        """
        self._session.wait_started()
        return self._has_just_joined and not traced_step.synchronized

    @property
    def _has_just_joined(self) -> bool:
        started = self._session.started
        return self._is_new and started is not None and started.in_progress

    def expected(self) -> tuple[int, int, int]:
        """Returns which parts of an upcoming global batch this worker should prefetch."""
        if self._has_just_joined or self.replays(self.run + _READ_AHEAD):
            return 0, 0, 1
        self._prepared_until = self.run + _READ_AHEAD
        return self._pieces.expected

    def take_share(self, filled: int, is_timed: bool = True) -> np.ndarray:
        """Returns the ranges of batch pieces that this worker must compute now, one per pass.

        Args:
            filled: Number of non-empty pieces in the batch.
            is_timed: Whether to measure the compute time. Only the last stage of a step is timed,
                so that the assignment stays the same within the step.
        """
        with remember_first_error(self):
            is_typical = is_timed and not self.measurements.compilations.is_compiling
            self._since = self._clock() if is_typical else None
            self._pieces.filled, self._is_new = filled, False
            is_open = self.step.contributes and self._session.exchanges_of(self.run) is None
            self._computes = self._pieces.mine if is_open else ()
            own = [piece for piece in self._computes if piece < filled]
            ranges = merged(own, -(-filled // self._passes))
            if is_timed:
                share = self.step.share + len(own) / filled
                self._record_work(self._timed_passes + len(ranges), share)
            return np.array(ranges, np.int32).reshape(-1, 2)

    def _record_work(self, passes: int, share: float) -> None:
        self._timed_passes = passes
        self.reports.record_pieces(passes)
        self.handle(Computed(share))

    def all_reduce_share(
        self, sums: Sequence[np.ndarray], tables: stage_sums.Tables = stage_sums.NO_TABLES
    ) -> bool:
        """All-reduces this worker's partial sums; returns whether parts of the batch are missing.

        If so, the caller must call `take_share` again and compute the reassigned pieces.
        """
        with remember_first_error(self):
            seconds = 0.0 if self._since is None else max(self._clock() - self._since, 1e-6)
            waited = self.input.times.last_seconds if self.run <= self._prepared_until else 0.0
            record = self._pieces.encode_progress(self._computes, seconds, waited)
            specs = stage_sums.table_specs(sums, tables)
            self._add(self.all_reduces.exchange([*sums, record], specs), tables)
            return bool(self._pieces.missing) and not self.step.sums.is_lost

    def take_total(self) -> list[np.ndarray]:
        """Returns the sums over all pieces of the batch, and resets them for the next stage."""
        total, self._total = self._total, []
        self._pieces.begin_stage()
        return total

    def _add(self, results: Sequence[np.ndarray], tables: stage_sums.Tables) -> None:
        """Adds an all-reduce result to the running totals, bit-identically on all workers."""
        *sums, record = results
        factor = self._pieces.apply_progress(record, self._session.exchanges.is_even)
        wide = [np.asarray(s, np.float32 if s.dtype.itemsize == 2 else s.dtype) for s in sums]
        if self.step.sums.is_lost:
            # The values do not matter: this worker will restore its training state from a peer.
            self._total = wide
        elif factor:
            parts = stage_sums.scaled(wide, factor, tables)
            self._total = stage_sums.added(self._total, parts, tables) if self._total else parts
