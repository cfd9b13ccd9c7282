"""Records statistics of recent rounds for the status page. No I/O, clocks or locks."""

import collections
import math
from typing import Any, NamedTuple

from tf_syncdist.aggregation.rounds.round_events import Closed, Outcome, Progress, SliceKey
from tf_syncdist.aggregation.rounds.round_state import Run, SliceState
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff import RoundTimes

MOST_ROUNDS = 120
# Limit on rounds times workers: large jobs keep fewer rounds, so that a status request stays fast.
_MOST_PARTS = 12_000
MOST_SPANS = 120
SPAN_SECONDS = 30.0


class Record(NamedTuple):
    """Statistics of one round, filled in as workers finish it.

    Args:
        closed_at: When the round's last slice closed, in seconds.
        contributors: Number of workers that contributed to that slice.
        reason: Why that slice closed.
        outcomes: Each worker's `Outcome` value; 0 if not yet known or the worker took no part.
        delays: Each worker's arrival after the first worker, in seconds; NaN if it did not arrive.
        times: The workers' step times; `None` until the round completes, or if unknown.
    """

    step: int
    closed_at: float
    contributors: int
    reason: str
    outcomes: list[int]
    delays: list[float]
    times: RoundTimes | None = None


class RecordedSpan(NamedTuple):
    """Statistics of one interval of `SPAN_SECONDS`.

    Args:
        number: Index of the interval, counted from the clock's zero.
        done: Number of rounds that each worker completed.
        in_time: Number of those rounds to which the worker contributed.
        before: Each worker's cumulative step time and input wait time at the interval's start.
    """

    number: int
    rounds: int
    done: list[int]
    in_time: list[int]
    before: list[tuple[float, float]]


class RecordedRounds(Rounds):
    """`Rounds` that also keeps statistics of the most recent rounds and of the last hour."""

    def __init__(self, num_workers: int, *args: Any, **kwargs: Any) -> None:
        super().__init__(num_workers, *args, **{**kwargs, "is_timed": True})
        self._records: dict[int, Record] = {}
        self._spans: collections.deque[RecordedSpan] = collections.deque(maxlen=MOST_SPANS)
        self._most_rounds = min(MOST_ROUNDS, max(20, _MOST_PARTS // num_workers))

    def records(self) -> list[Record]:
        """Returns copies of the records of recently closed rounds, oldest first."""
        return [
            r._replace(outcomes=r.outcomes.copy(), delays=r.delays.copy())
            for r in self._records.values()
        ]

    def spans(self) -> list[RecordedSpan]:
        """Returns statistics for recent 30-second intervals, omitting those without rounds."""
        return [s._replace(done=s.done.copy(), in_time=s.in_time.copy()) for s in self._spans]

    def finish(
        self, worker: int, step: int, all_reduces: int, outcome: Outcome, rates: int = 0
    ) -> Progress:
        state = self._runs.get(step)
        progress = super().finish(worker, step, all_reduces, outcome, rates)
        for times in progress.times:
            self._records[step] = self._records[step]._replace(times=times)
        if all_reduces:
            self._note(worker, step, outcome)
            record = self._records.get(step)
            if record is not None and state is not None and worker in state.arrivals:
                record.delays[worker] = state.arrivals[worker] - state.began_at
        return progress

    def resume(self, worker: int, step: int, missed: int) -> None:
        before = self._positions[worker]
        super().resume(worker, step, missed)
        for number in self._records:
            if before <= number < step:
                self._note(worker, number, Outcome.MISSED)

    def _note(self, worker: int, step: int, outcome: Outcome) -> None:
        if step in self._records:
            self._records[step].outcomes[worker] = outcome
        if self._spans:
            self._spans[-1].done[worker] += 1
            self._spans[-1].in_time[worker] += outcome is Outcome.CONTRIBUTED

    def _decide(
        self, key: SliceKey, step: Run, state: SliceState, now: float
    ) -> tuple[Closed, ...]:
        closed = super()._decide(key, step, state, now)
        for one in closed:
            self._add(one, now)
        return closed

    def _add(self, closed: Closed, now: float) -> None:
        step, count = closed.key.run, len(closed.contributors)
        record = self._records.get(step)
        if record is not None:
            last = record._replace(closed_at=now, contributors=count, reason=closed.reason)
            self._records[step] = last
            return
        if len(self._records) >= self._most_rounds:
            del self._records[next(iter(self._records))]
        workers = self.num_workers
        self._records[step] = Record(
            step, now, count, closed.reason, [0] * workers, [math.nan] * workers
        )
        number = int(now // SPAN_SECONDS)
        if not self._spans or self._spans[-1].number != number:
            before = [(c.step_seconds, c.input_seconds) for c in self.counts]
            self._spans.append(RecordedSpan(number, 0, [0] * workers, [0] * workers, before))
        self._spans[-1] = self._spans[-1]._replace(rounds=self._spans[-1].rounds + 1)
