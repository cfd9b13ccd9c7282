"""Cutoffs that adapt to the last rounds: by what these would have given, or by their normal law."""

import collections
import dataclasses
import math
import statistics

import numpy as np

from tf_syncdist.cutoff.planning import (
    Plan,
    PlannedPolicy,
    Planner,
    RoundTimes,
    check_integer,
    check_min_fraction,
    check_min_gain,
    least_count,
)
from tf_syncdist.cutoff.policies.count_choice import CountChoice
from tf_syncdist.cutoff.predictors.last_rounds import LastRounds
from tf_syncdist.cutoff.predictors.predictor import expected_order


@dataclasses.dataclass(frozen=True)
class OrderStatistics(PlannedPolicy):
    """Waits for the number of workers that would have maximized throughput in recent rounds.

    A late worker's step time is only known to exceed the round's duration. It is imputed from the
    longer times in the window, so that dropped stragglers still affect the choice.

    Args:
        window: Number of recent rounds to use, at least 1. Raise it if step times vary randomly;
            lower it if the same workers are slow for a few consecutive rounds. Default: 10.
        min_fraction: Minimum fraction of workers to wait for, in (0, 1]. Raise it if updates from
            few workers are too noisy. Default: 0.25.
        min_gain: Gradients are dropped only if that is expected to raise the throughput by this
            fraction, counting the time between rounds. `None` selects the paper's rule, which
            drops for any gain within the round. Default: 0.1.

    Raises:
        ValueError: If an argument has the wrong type or is out of range.

    Example:

    >>> import numpy as np
    >>> from tf_syncdist.cutoff import OrderStatistics, RoundTimes
    >>> planner = OrderStatistics().planner(num_workers=4)
    >>> times = RoundTimes(0, np.array([1.0, 1.1, 1.2, 9.0]), 9.0, np.ones(4, bool))
    >>> planner.observe(times)
    >>> planner.plan()
    Plan(count=3, expected_seconds=1.2, reason='best of the last 1 round(s)', limit_seconds=None)

    References:
        Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209, whose criterion
        this applies to measured times instead of predicted ones.
    """

    window: int = 10
    min_fraction: float = 0.25
    min_gain: float | None = 0.1

    def __post_init__(self) -> None:
        check_integer("window", self.window, 1)
        check_min_fraction(self.min_fraction)
        check_min_gain(self.min_gain)

    def planner(self, num_workers: int) -> Planner:
        """Returns a new planner with an empty window."""
        return OrderStatisticsPlanner(self, num_workers)


class OrderStatisticsPlanner:
    def __init__(self, policy: OrderStatistics, num_workers: int) -> None:
        self._least = least_count(policy.min_fraction, num_workers)
        self._choice = CountChoice(policy.min_gain)
        self._present = np.ones(num_workers, bool)
        self._last = LastRounds(policy.window)

    def observe(self, times: RoundTimes) -> None:
        if times.present.any():
            self._present = times.present
            self._last.observe(self._choice.observe(times))

    def plan(self) -> Plan:
        if not len(self._last):
            return Plan(len(self._present), None, "no round has completed yet")
        expected = expected_order(self._last.samples(self._present))
        count = self._choice.choose(expected, self._least)
        reason = f"best of the last {len(self._last)} round(s)"
        return Plan(count, float(expected[count - 1]), reason)


_NORMAL = statistics.NormalDist()

# Enough from scratch; the estimate before is nearly right besides.
_STEPS = 20


@dataclasses.dataclass(frozen=True)
class Elfving(OrderStatistics):
    """Picks the cutoff with the highest throughput, assuming normally distributed step times.

    The mean and standard deviation are maximum-likelihood estimates from recent rounds, with late
    workers treated as censored observations. For heavy-tailed or multimodal step times, use
    `OrderStatistics` or `LearnedCutoff` instead.

    Args:
        window: Number of recent rounds to use, at least 1. Default: 20.
        min_fraction: Minimum fraction of workers to wait for, in (0, 1]. Raise it if updates from
            few workers are too noisy. Default: 0.25.
        min_gain: Gradients are dropped only if that is expected to raise the throughput by this
            fraction, counting the time between rounds. `None` selects the paper's rule, which
            drops for any gain within the round. Default: 0.1.

    Raises:
        ValueError: If an argument has the wrong type or is out of range.

    Example:

    >>> import numpy as np
    >>> from tf_syncdist.cutoff import Elfving, RoundTimes
    >>> planner = Elfving(min_gain=None).planner(num_workers=158)
    >>> seconds = np.random.default_rng(0).normal(1, 0.1, 158)
    >>> planner.observe(RoundTimes(0, seconds, seconds.max(), np.ones(158, bool)))
    >>> planner.plan().count
    153

    References:
        Elfving: The asymptotical distribution of range in samples from a normal population,
        Biometrika 34, 1947; as baseline in Teng, Wood, arXiv 1803.04209.
    """

    window: int = 20

    def planner(self, num_workers: int) -> Planner:
        """Returns a new planner with an empty window."""
        return ElfvingPlanner(self, num_workers)


class ElfvingPlanner:
    def __init__(self, policy: Elfving, num_workers: int) -> None:
        self._least = least_count(policy.min_fraction, num_workers)
        self._choice = CountChoice(policy.min_gain)
        self._num_workers = num_workers
        self._last = LastRounds(policy.window)
        # Of each round the times that are known, how many were longer, and than what.
        self._rounds: collections.deque[tuple[np.ndarray, int, float]]
        self._rounds = collections.deque(maxlen=policy.window)
        self._mean, self._deviation = 0.0, 0.0

    def observe(self, times: RoundTimes) -> None:
        times = self._choice.observe(times)
        known = times.seconds[times.present & ~np.isnan(times.seconds)]
        if not len(known):
            return
        late = int(times.present.sum()) - len(known)
        self._rounds.append((known, late, times.closed_seconds))
        self._last.observe(times)
        self._estimate()

    def plan(self) -> Plan:
        if not self._rounds:
            return Plan(self._num_workers, None, "no round has completed yet")
        known, late, _ = self._rounds[-1]
        expected = self._mean + self._deviation * normal_scores(len(known) + late)
        # A normal law knows negative times; contributions per second would be best just above 0.
        first = int(np.searchsorted(expected, 0.0, side="right")) + 1
        # One outlier widens the distribution, which then promises a gain that does not exist.
        measured = expected_order(self._last.samples(np.ones(len(expected), bool)))
        count = self._choice.choose(expected, max(self._least, first), measured)
        reason = (
            f"normal distribution with mean {self._mean:.3g} s and standard deviation "
            f"{self._deviation:.2g} s over the last {len(self._rounds)} round(s)"
        )
        return Plan(count, float(expected[count - 1]), reason)

    def _estimate(self) -> None:
        seconds = np.concatenate([known for known, _, _ in self._rounds])
        late = [(count, closed) for _, count, closed in self._rounds if count]
        if not late or not self._deviation:
            self._mean, self._deviation = float(seconds.mean()), float(seconds.std())
        if not late or not self._deviation:
            return
        total, squares = float(seconds.sum()), float((seconds**2).sum())
        everybody = len(seconds) + sum(count for count, _ in late)
        for _ in range(_STEPS):
            mean, deviation = self._mean, self._deviation
            first, second = total, squares
            for count, closed in late:
                excess = deviation * _hazard((closed - mean) / deviation)
                first += count * (mean + excess)
                second += count * (mean**2 + deviation**2 + excess * (closed + mean))
            self._mean = first / everybody
            self._deviation = math.sqrt(max(0.0, second / everybody - self._mean**2))
            if not self._deviation:
                return


def normal_scores(count: int) -> np.ndarray:
    """Returns Elfving's approximation of the order statistics of a standard normal sample."""
    shares = (np.arange(1, count + 1) - math.pi / 8) / (count - math.pi / 4 + 1)
    return np.array([_NORMAL.inv_cdf(share) for share in shares])


def _hazard(z: float) -> float:
    """Returns pdf(z) / (1 - cdf(z)) of the standard normal law."""
    if z > 30:
        return z  # where the quotient is 0 / 0
    return math.exp(-z * z / 2) / (math.sqrt(math.pi / 2) * math.erfc(z / math.sqrt(2)))
