"""What the rounds are told and what they answer. Pure."""

import enum
import statistics
from typing import NamedTuple

from tf_syncdist.cutoff import RoundTimes


class Outcome(enum.IntEnum):
    """What became of a worker's part in a round; the numbers are those of the contract."""

    CONTRIBUTED = 1
    LATE = 2
    REPLAYED = 3
    MISSED = 4


class Verdict(enum.Enum):
    """What is to be done with the values that came with a contribution."""

    ADD = "add"
    LATE = "late"
    DUPLICATE = "duplicate"
    DEFER = "defer"


class SliceKey(NamedTuple):
    run: int
    exchange: int
    slice: int


class SliceSpec(NamedTuple):
    """What workers must agree on about a slice."""

    num_slices: int
    dtype: str
    elements: int
    layout: int


class Closed(NamedTuple):
    key: SliceKey
    contributors: tuple[int, ...]
    reason: str
    spec: SliceSpec
    zeros: int = 0  # How many further workers count as zeros, because their input has ended.
    absence: int = 0  # The `pb.Absence` that makes it incomplete.


class Receipt(NamedTuple):
    """The answer to a contribution: on ADD, add the values before acting on `closed`."""

    verdict: Verdict
    closed: tuple[Closed, ...] = ()


class Progress(NamedTuple):
    """The answer to a finished run.

    Args:
        over: The runs that are over now, each with how many exchanges it had.
        evicted: Those that may be forgotten.
        times: How long the workers took for the rounds that ended now, as far as that is known.
        is_alike: Whether the worker had the same learning rates as the first that has done the run.
        has_compiled: Whether `times` include a worker's trace or compilation.
        unused: Only for the first worker that finishes a step. For each worker that is not in all
            slices: the fraction of the values that lacks it, and whether it has withheld any.
    """

    over: tuple[tuple[int, int], ...] = ()
    evicted: tuple[int, ...] = ()
    times: tuple[RoundTimes, ...] = ()
    is_alike: bool = True
    has_compiled: bool = False
    unused: dict[int, tuple[float, bool]] | None = None


class RoundError(ValueError):
    """A message that a correct worker cannot send."""


class WorkerCounts:
    def __init__(self) -> None:
        self.outcomes = dict.fromkeys(Outcome, 0)
        # What former processes have counted; a new one takes all of these rounds for missed.
        self.former = 0
        # Rounds whose outcomes were lost in a failover.
        self.uncounted = 0
        self.partly_used = 0
        self.nonfinite = 0
        self.delay_sum = 0.0
        self.delays = 0
        # For how long it had computed when it was heard of last.
        self.elapsed_seconds = 0.0
        # When that was, and whether its round had already closed.
        self._heard_at, self.was_late = 0.0, False
        # That round, and its `elapsed_seconds` for the round before in which it computed.
        self._heard_in, self._earlier_seconds = -1, 0.0
        # How long its steps have taken, and for how much of that it has waited for their input.
        self.step_seconds = self.input_seconds = 0.0

    def record_arrival(self, step: int, now: float, elapsed_seconds: float, is_late: bool) -> None:
        if step != self._heard_in:
            self._heard_in, self._earlier_seconds = step, self.elapsed_seconds
        self.elapsed_seconds = elapsed_seconds
        self._heard_at, self.was_late = now, is_late

    def late_seconds(self, closed_at: float, round_seconds: float) -> float:
        """Estimates the worker's step time after a round that has closed without it.

        A worker that is late once also starts the next round late. Only its own step time shows
        whether it is still slow, and by how much.
        """
        recent = (self.elapsed_seconds, closed_at - self._heard_at)
        lasting = statistics.median((self._earlier_seconds, *recent))
        # A single pause spans several rounds, but waiting would cost its length only once.
        return min(max(recent), max(lasting, 2 * round_seconds))

    @property
    def replayed(self) -> int:
        """Rounds applied without computing, missed ones included."""
        return self.outcomes[Outcome.REPLAYED] + self.outcomes[Outcome.MISSED]

    @property
    def mean_delay_seconds(self) -> float:
        """Mean delay behind the first worker, over the rounds for which this one computed."""
        return self.delay_sum / self.delays if self.delays else 0.0
