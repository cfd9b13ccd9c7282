"""Derives a round's time limit from predicted step times, and applies it. No I/O or clocks.

A planned count hides only the delays that the planner predicted. So a slice also closes with fewer
contributions, once the round has lasted longer than both of these times:

* The *limit*, which maximizes the expected throughput over the predicted rounds.
* The *break-even time*, after which even the arrival of all missing workers would give a lower
  throughput than the slice had at its latest arrival. It scales with the round, so it keeps the
  gradients if all workers slow down together, as for a batch of long sequences.
"""

from typing import NamedTuple

import numpy as np

from tf_syncdist.cutoff.planning import Decision, SliceView
from tf_syncdist.cutoff.predictors.predictor import OUTLIERS

# The candidates range from a typical step to this multiple of a typical round.
_NUM_CANDIDATES, _MAX_FACTOR = 16, 4.0
# The chance of a delay that exceeds every sample. Half of the predictors' outliers are early.
_UNSEEN_DELAYS = OUTLIERS / 2
# A dropped worker starts the next round late, and so tends to lose that gradient too.
_COST_OF_A_DROP = 2.0
_MIN_SECONDS = 1e-9


class TimeLimit(NamedTuple):
    """The best limit for a count, and the rounds that are expected with both.

    Attributes:
        seconds: The limit, counted from the start of the round.
        expected_seconds: The mean duration of a round.
        throughput: Contributions per second, counting the time between rounds.
    """

    seconds: float
    expected_seconds: float
    throughput: float


def best_limit(arrivals: np.ndarray, least: int, gap_seconds: float, min_gain: float) -> TimeLimit:
    """Tries candidate limits on sampled rounds, and returns the best one.

    Args:
        arrivals: Shape `(samples, count)`: the sorted times of the arrivals that are waited for.
        least: The minimum number of contributions.
        gap_seconds: The time between two rounds.
        min_gain: See `LearnedCutoff`.
    """
    arrivals = np.maximum(arrivals, _MIN_SECONDS)
    count = arrivals.shape[1]
    step, whole_round = np.median(arrivals[:, [count // 2, -1]], axis=0).tolist()
    limits = (1 + min_gain) * np.geomspace(step, _MAX_FACTOR * whole_round, _NUM_CANDIDATES)
    contributions, seconds = _limited_rounds(arrivals, limits, least, min_gain)

    # With an unseen delay, a round lasts as long as the limit. That makes a longer one costly.
    unseen = 1 - (1 - _UNSEEN_DELAYS) ** count
    drops = (1 - unseen) * (count - contributions) + unseen
    total_seconds = (1 - unseen) * seconds + unseen * limits + gap_seconds
    best = np.argmax(np.maximum(count - _COST_OF_A_DROP * drops, 1) / total_seconds)
    throughput = contributions[best] / (seconds[best] + gap_seconds)
    return TimeLimit(float(limits[best]), float(seconds[best]), float(throughput))


def _limited_rounds(
    arrivals: np.ndarray, limits: np.ndarray, least: int, min_gain: float
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the mean number of contributions and the mean duration of a round, for each limit."""
    samples, count = arrivals.shape
    numbers = np.arange(1, count + 1)
    break_even = arrivals * _break_even_factor(numbers, count, min_gain)
    next_arrivals = np.column_stack([arrivals[:, 1:], np.full(samples, np.inf)])
    can_close = (break_even < next_arrivals) & (numbers >= min(least, count))

    contributions, seconds = [], []
    for limit in limits:
        last = np.argmax(can_close & (limit < next_arrivals), axis=1)
        due = np.maximum(limit, break_even[np.arange(samples), last])
        contributions.append(numbers[last].mean())
        seconds.append(np.minimum(due, arrivals[:, -1]).mean())
    return np.array(contributions), np.array(seconds)


def _break_even_factor(contributions: np.ndarray | int, count: int, min_gain: float) -> np.ndarray:
    return np.maximum(count / contributions, 1 + min_gain)


def decide_by_limit(view: SliceView, count: int, limit_seconds: float, min_gain: float) -> Decision:
    """Decides about a slice that has the minimum number of contributions, but not `count`."""
    received = f"{view.contributions} of {view.num_workers} workers"
    # A stalled worker has exceeded an earlier limit. Waiting again would repeat that cost in every
    # round of a long pause.
    awaited = min(count, view.possible - view.stalled)
    if view.contributions >= awaited:
        reason = f"{received} have arrived; still stalled: {view.stalled}"
        return Decision(True, None, reason)
    if view.round_started_at is None:
        return Decision(False, None, f"{received} have arrived")
    latest = view.last_arrival_at - view.round_started_at
    break_even = latest * float(_break_even_factor(view.contributions, awaited, min_gain))
    seconds = max(limit_seconds, break_even)
    due = view.round_started_at + seconds
    if view.now < due:
        return Decision(False, due, f"{received} have arrived")
    return Decision(True, None, f"the time limit of {seconds:.3g} s expired with {received}")
