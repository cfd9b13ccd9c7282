"""What cutoffs would have given on rounds whose run-times are known."""

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.policies.count_choice import best_count
from tf_syncdist.cutoff.predictors.predictor import Predictor, expected_order


def replay(predictor: Predictor, seconds: np.ndarray, least: int, full_rounds: int) -> float:
    """Returns the contributions per second of cutting rounds where a predictor expects most.

    The predictor sees of each round what it would have seen: late workers' times are hidden. In the
    first `full_rounds`, at least 1, everybody is waited for; they do not count.
    """
    num_rounds, num_workers = seconds.shape
    everybody = np.ones(num_workers, bool)
    counts, lengths = np.empty(num_rounds, np.int64), np.empty(num_rounds)
    for run, row in enumerate(seconds):
        count = num_workers
        if run >= full_rounds:
            count = best_count(expected_order(predictor.samples(everybody)), least)
        closed = float(np.partition(row, count - 1)[count - 1])
        counts[run], lengths[run] = count, closed
        seen = np.where(row <= closed, row, np.nan)
        predictor.observe(RoundTimes(run, seen, closed, everybody))
    return float(counts[full_rounds:].sum() / lengths[full_rounds:].sum())


def static_throughputs(seconds: np.ndarray) -> np.ndarray:
    """Returns the contributions per second of every fixed number of workers, from 1 to all."""
    lengths = np.sort(seconds, axis=1).sum(axis=0)
    return np.arange(1, seconds.shape[1] + 1) * len(seconds) / lengths


def oracle_throughput(seconds: np.ndarray, least: int = 1) -> float:
    """Returns the contributions per second of cutting each round where that is most."""
    order = np.sort(seconds, axis=1)
    counts = np.array([best_count(row, least) for row in order])
    return float(counts.sum() / order[np.arange(len(order)), counts - 1].sum())
