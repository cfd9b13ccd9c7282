"""Finds where a job loses time. No I/O or clocks.

`simulation/speed_verdict.py` and `advice.py` put this diagnosis into words.
"""

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from tf_syncdist.observability.reports import TimingReport

# This many long updates may be accidents, such as a checkpoint, which predict nothing.
_ISOLATED_STALLS = 2
# Waiting for workers, and communication, count from this fraction of an update and this total.
_MIN_WAITING_FRACTION, _MIN_WAITING_SECONDS = 0.1, 2.0
_MIN_COMMUNICATION_FRACTION, _MIN_COMMUNICATION_SECONDS = 0.5, 5.0
# A worker is slow if it lags the fastest by this fraction of a step and of the largest lag.
_SLOW, _LIKE_SLOWEST = 0.1, 0.25
# Delays are not random if a single worker causes this fraction of the waiting.
_MAIN_CAUSE = 0.8
# Aggregators whose delay is this fraction of the communication time are named as its cause. A
# round waits for an aggregator several times, and for the latest of them.
_MIN_DELAY_FRACTION = 0.25
# Recurring delays are mentioned from this fraction of an update on.
_MIN_RECURRING_FRACTION = 0.05
# The delays of at most this many hosts are summed, because the pauses of more hosts overlap.
_MAX_SUMMED_HOSTS = 4


@dataclasses.dataclass(frozen=True)
class MeasuredUpdates:
    """The workers' times in recent updates, in seconds.

    Attributes:
        compute: By update and worker, the time that is assumed to grow with the examples.
        other: Likewise, the time for input and callbacks.
        communication: The typical time of the all-reduces.
        input: The part of `other` that is a wait for input, if that is known.
    """

    compute: np.ndarray
    other: np.ndarray
    communication: float
    input: np.ndarray | None = None

    def seconds(self, factors: np.ndarray | float = 1.0) -> np.ndarray:
        """Returns the total times, with isolated stalls shortened to the next longest update.

        Args:
            factors: Multiplies each worker's part of the batch.
        """
        seconds = np.maximum(self.compute * factors + self.other + self.communication, 1e-6)
        longest = np.sort(seconds.max(axis=1))[-1 - _ISOLATED_STALLS :]
        return np.minimum(seconds, longest[0])

    def update_seconds(self, factors: np.ndarray | float = 1.0) -> float:
        """Returns the mean time of an update that waits for all workers."""
        return float(self.seconds(factors).max(axis=1).mean())

    @property
    def busy_seconds(self) -> np.ndarray:
        """Each worker's typical time for an update."""
        return np.median(self.compute + self.other, axis=0)

    def is_input_bound(self, worker: int) -> bool:
        """Returns whether a worker spends more time on input than in callbacks."""
        return self.input is None or 2 * self.input[:, worker].sum() > self.other[:, worker].sum()


class WorkerDiagnosis(NamedTuple):
    """Why workers wait for each other. If no worker is named, the delays are random.

    Attributes:
        waiting_seconds: The average worker's wait for the slowest in an update; 0 if negligible.
        slow: The workers that are slow in most steps, the slowest first.
        pausing: A worker that causes nearly all waiting, although its typical step is fast.
        between_steps: That worker, or the slowest, if it loses the time in input or callbacks.
        is_premature: Whether the wait is long, but was seen too briefly to be told from noise.
    """

    waiting_seconds: float
    slow: list[int]
    pausing: int | None
    between_steps: int | None
    is_premature: bool = False


def diagnose_workers(updates: MeasuredUpdates, rounds: int) -> WorkerDiagnosis:
    """Finds the stragglers. `rounds` is the number of updates for which the times are typical."""
    seconds, busy = updates.seconds(), updates.busy_seconds
    waits = seconds.max(axis=1) - seconds.mean(axis=1)
    waiting = float(waits.mean())
    is_small = waiting < _MIN_WAITING_FRACTION * updates.update_seconds()
    if is_small or waiting * rounds < _MIN_WAITING_SECONDS:
        return WorkerDiagnosis(0.0, [], None, None, is_premature=not is_small)

    lags = busy - busy.min()
    lags_explain_waiting = waiting <= 2 * (lags.max() - lags.mean())
    is_slow = lags_explain_waiting & (lags > max(_SLOW * busy.min(), _LIKE_SLOWEST * lags.max()))
    slow = [int(worker) for worker in np.argsort(-busy, kind="stable") if is_slow[worker]]

    caused = np.bincount(seconds.argmax(axis=1), waits)
    pauses = not slow and caused.max() > _MAIN_CAUSE * caused.sum()
    pausing = int(caused.argmax()) if pauses else None
    if (worker := slow[0] if slow else pausing) is not None:
        # A single long step, such as an evaluation in a callback, must not decide this.
        is_last = seconds.argmax(axis=1) == worker
        compute, other = (t[:, worker] - t.mean(axis=1) for t in (updates.compute, updates.other))
        weights = waits * is_last
        worker = worker if 2 * weights[other > compute].sum() > weights.sum() else None
    return WorkerDiagnosis(waiting, slow, pausing, worker)


class CommunicationDiagnosis(NamedTuple):
    """Why workers wait for all-reduces.

    Attributes:
        fraction: The part of an update that communication takes; 0 unless it dominates.
        late_aggregators: The delay of each host whose aggregator costs noticeable time.
        is_due_to_aggregators: Whether those delays, and not the network, explain `fraction`.
    """

    fraction: float
    late_aggregators: Mapping[str, float]
    is_due_to_aggregators: bool = False


def diagnose_communication(
    timing: TimingReport, rounds: int, current: Mapping[str, float], recurring: Mapping[str, float]
) -> CommunicationDiagnosis:
    """Tells a slow network from aggregators that are late now (`current`) or time and again."""
    # The times are medians, which do not show pauses that hit fewer than half of the updates.
    has_pauses = _combined(recurring) > _MIN_RECURRING_FRACTION * timing.update_seconds
    pauses = recurring if has_pauses else {}
    seconds = timing.communication_seconds
    is_small = seconds < _MIN_COMMUNICATION_FRACTION * timing.update_seconds
    if is_small or seconds * rounds < _MIN_COMMUNICATION_SECONDS:
        return CommunicationDiagnosis(0.0, pauses)
    fraction, delays = seconds / timing.update_seconds, {**recurring, **current}
    if _combined(delays) >= _MIN_DELAY_FRACTION * seconds:
        return CommunicationDiagnosis(fraction, delays, is_due_to_aggregators=True)
    return CommunicationDiagnosis(fraction, pauses)


def _combined(delays: Mapping[str, float]) -> float:
    return sum(sorted(delays.values())[-_MAX_SUMMED_HOSTS:])
