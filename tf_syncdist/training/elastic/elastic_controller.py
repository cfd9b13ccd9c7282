"""Who computes which pieces of a batch, and the runs of a worker that computes some of them."""

import heapq
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from tf_syncdist.training.runtime.controller import Mode, RunController, remember_first_error
from tf_syncdist.training.runtime.interfaces import StepSite
from tf_syncdist.transport.session.session import Session

# A worker's speed is the median of so many steps, and is known after so many. So a step in which
# something is compiled says nothing.
_RECENT, _ENOUGH = 5, 3
# A worker that was too slow for any piece is believed to be faster from update to update, until it
# is given one again.
_FORGIVEN = 0.99
# Workers whose speeds are closer to the usual one keep their pieces, which they prepare ahead.
_ALIKE = 1.15
# The input sets the pace of a worker that mostly waits for it for so long, and for this part of the
# time in which it computes. It is taken to do so for so many runs more.
_WAITING_SECONDS, _WAITING_PART, _READING_RUNS = 0.002, 0.25, 50
# What such a worker says in place of its speed.
_READS = -1.0
# For how many runs ahead the input is prepared.
_READ_AHEAD = 2


class Pieces:
    """Shares out the pieces of each batch among the workers that are there.

    With its gradients, every worker gives a *record*: that it is there, how long a piece takes it,
    how many pieces have examples, and which ones it has computed. All workers receive the sum of
    the records, so all know who computes which pieces next, without another message. If pieces are
    missing, as those of a worker that was lost, the others share them out, and exchange their
    gradients in the same run. A worker that does not know the last record computes nothing until it
    has seen one.

    Where the input sets the pace, shares are equal. Each change would waste what was prepared
    ahead, and the time that this takes would bring about the next change.

    Attributes:
        mine: The pieces that this worker is to compute now.
        missing: Those of which the gradients are not there yet.
        filled: How many pieces of this worker's batch have examples; these are the first ones.
        expected: Which of how many it is going to compute, if nothing changes: the first one, the
            one behind the last, and that number.
    """

    def __init__(self, worker: int, num_workers: int, count: int) -> None:
        self.mine: tuple[int, ...] = ()
        self._worker = worker
        self._num_workers = num_workers
        self._count = self.filled = count
        self.missing = set(range(count))
        self.expected = (0, 0, count)
        # How long a piece takes each worker that was in the last exchange; 0 if that is unknown.
        self._seconds: dict[int, float] = {}
        # How many pieces had examples in the run before, and how many all workers count on.
        self._filled_before, self._usual = 0, count
        self._next_run = self._measured = 0
        self._recent: list[float] = []
        self._has_waited: list[bool] = []
        self._reads_until = 0

    def begin(self, run: int) -> None:
        if run != self._next_run:
            self._seconds = {}
        self._filled_before = self.filled if self._seconds else 0
        self._next_run = run + 1
        self.begin_stage()

    def begin_stage(self) -> None:
        """Shares out all pieces once more."""
        self.missing = set(range(self._count))
        self._share_out()
        own = [piece for piece in self.mine if piece < self._usual]
        self.expected = (own[0], own[-1] + 1, self._usual) if own else (0, 0, self._usual)

    def give(self, pieces: Iterable[int], seconds: float, waited: float = 0.0) -> np.ndarray:
        """Returns this worker's record: it has computed these pieces in so many seconds.

        0 stands for a time that says nothing of its speed. Before, it has `waited` for its input.
        """
        done = list(pieces)
        computed = sum(piece < self.filled for piece in done)
        if computed and seconds:
            self._recent = [*self._recent[1 - _RECENT :], seconds / computed]
            self._measured += 1
            has_waited = waited > max(_WAITING_SECONDS, _WAITING_PART * seconds)
            self._has_waited = [*self._has_waited[1 - _RECENT :], has_waited]
            if sum(self._has_waited) >= _ENOUGH:
                self._reads_until = self._next_run + _READING_RUNS
        elif not done and self._recent:
            self._recent = [statistics.median(self._recent) * _FORGIVEN]
        each = statistics.median(self._recent) if self._measured >= _ENOUGH else 0.0
        each = _READS if self._next_run < self._reads_until else each
        record = np.zeros(3 * self._num_workers + self._count)
        # The last batch of an epoch may be smaller than the next one.
        filled = max(self.filled, self._filled_before)
        record[self._worker : 3 * self._num_workers : self._num_workers] = (1, each, filled)
        record[3 * self._num_workers :][done] = 1
        return record

    def take(self, record: np.ndarray, is_even: bool = True) -> float:
        """Takes the sum of the records, perhaps multiplied by something.

        Returns by what the gradients that have come with it are to be multiplied; 0 if they do not
        count. `is_even` says whether they are those of the same workers.
        """
        scale = float(record[: self._num_workers].max())
        if not scale:
            return 0.0
        here, seconds, filled, done = np.split(record / scale, self._num_workers * np.arange(1, 4))
        self._seconds = {int(w): float(seconds[w]) for w in np.flatnonzero(here)}
        self._usual = max(1, round(filled.max()))
        counts = np.rint(done)
        found = set(np.flatnonzero(counts).tolist())
        # Who was cut off may have believed in another record than the others, so a piece may be
        # there twice. All see that, and compute those pieces again.
        counts_once = is_even and bool(found) and counts.max() == 1 and found <= self.missing
        if counts_once:
            self.missing -= found
        self._share_out()
        return 1.0 / scale if counts_once else 0.0

    def _share_out(self) -> None:
        missing, first = sorted(self.missing), 0
        # Those that are most likely empty go with the last one that is not.
        filled = sum(piece < self._usual for piece in missing) or len(missing[:1])
        self.mine = ()
        for worker, count in sorted(shares(filled, self._seconds).items()):
            if worker == self._worker and count:
                self.mine = tuple(
                    missing[first : first + count if first + count < filled else None]
                )
            first += count


def shares(count: int, seconds: Mapping[int, float]) -> dict[int, int]:
    """Returns how many pieces each worker computes, so that all of them are done soonest.

    `seconds` says how long one takes each worker; 0 if that is unknown. They are taken to be
    equal if the input sets the pace of any.
    """
    if any(s < 0 for s in seconds.values()):
        seconds = dict.fromkeys(seconds, 0.0)
    known = [s for s in seconds.values() if s > 0]
    usual = statistics.median_low(known) if known else 1.0
    each = {
        w: s if s and not 1 / _ALIKE < s / usual < _ALIKE else usual for w, s in seconds.items()
    }
    given = dict.fromkeys(seconds, 0)
    ends = [(s, worker) for worker, s in each.items()]
    heapq.heapify(ends)
    for _ in range(count if ends else 0):
        end, worker = ends[0]
        given[worker] += 1
        heapq.heapreplace(ends, (end + each[worker], worker))
    return given


class ElasticController(RunController):
    """Takes a worker through runs that have as many exchanges as it takes to have all pieces."""

    def __init__(self, session: Session, *args: Any, pieces: int, **options: Any) -> None:
        super().__init__(session, *args, **options)
        config = session.config
        self._is_new = True
        self._pieces = Pieces(config.worker, config.num_workers, pieces)
        self._computes: tuple[int, ...] = ()
        self._since: float | None = None
        self._total: list[np.ndarray] = []
        self._trained: set[int] = set()
        # Up to which run an input has prepared this worker's pieces ahead.
        self._prepared_until = -1

    def take_trained(self) -> set[int] | None:
        trained, self._trained = self._trained, set()
        return trained

    def begin(self, site: StepSite, *shares: float) -> Mode:
        mode = super().begin(site, *shares)
        self._trained |= site.used
        if mode is not Mode.SKIP:
            self._pieces.begin(self.run)
        self._total = []
        self._session.pieces, self.share = 0, 0.0
        # Who is behind has no pieces, and is given the stored sums by the same exchanges.
        return Mode.COMPUTE if mode is Mode.REPLAY else mode

    def is_cold(self, site: StepSite) -> bool:
        """Returns whether this worker has come to a job that trains, and is about to take part."""
        self._session.wait_started()
        return self._has_just_come and not site.synchronized

    @property
    def _has_just_come(self) -> bool:
        started = self._session.started
        return self._is_new and started is not None and started.in_progress

    def expected(self) -> tuple[int, int, int]:
        """Returns which pieces of a coming batch are worth preparing; see `Pieces.expected`."""
        if self._has_just_come or self.replays(self.run + _READ_AHEAD):
            return 0, 0, 1
        self._prepared_until = self.run + _READ_AHEAD
        return self._pieces.expected

    def take_share(self, filled: int, is_timed: bool = True) -> np.ndarray:
        """Returns the pieces that this worker computes now, of a batch that has so many.

        Of the stages of a run, only the last one `is_timed`, so that shares stay the same in it.
        """
        with remember_first_error(self):
            self._since = self._clock() if is_timed else None
            self._pieces.filled, self._is_new = filled, False
            is_open = self._exchanges.gives and self._session.exchanges_of(self.run) is None
            self._computes = self._pieces.mine if is_open else ()
            own = [piece for piece in self._computes if piece < filled]
            if is_timed:
                self._session.pieces += len(own)
                self.share += len(own) / filled
            return np.array(own, np.int32)

    def exchange_share(self, sums: Sequence[np.ndarray]) -> bool:
        """Gives the sums over this worker's pieces; returns whether some are missing.

        Then it is to take another share.
        """
        with remember_first_error(self):
            seconds = 0.0 if self._since is None else max(self._clock() - self._since, 1e-6)
            waited = self.input.times.last_seconds if self.run <= self._prepared_until else 0.0
            record = self._pieces.give(self._computes, seconds, waited)
            self._add(self.exchange([*sums, record]))
            return bool(self._pieces.missing) and not self._exchanges.lost

    def take_total(self) -> list[np.ndarray]:
        """Returns the sums over all pieces, and ends a stage."""
        total, self._total = self._total, []
        self._pieces.begin_stage()
        return total

    def _add(self, results: Sequence[np.ndarray]) -> None:
        """Adds what an exchange has brought. All workers do it here, so they get the same bits."""
        *sums, record = results
        factor = self._pieces.take(record, self._session.exchanges.is_even)
        wide = [np.asarray(s, np.float32 if s.dtype.itemsize == 2 else s.dtype) for s in sums]
        if self._exchanges.lost:
            # Another worker's state is going to take the place of what comes of it.
            self._total = wide
        elif factor:
            parts = [w if factor == 1 else w * w.dtype.type(factor) for w in wide]
            pairs = zip(self._total, parts, strict=True)
            # What is computed from a single number is no array.
            self._total = [*map(np.asarray, [a + b for a, b in pairs] if self._total else parts)]
