"""Finds workers whose examples differ systematically, from their batch statistics. No I/O.

If two workers draw from the same mixture, the difference between their batch means is noise with
the mean zero. So each feature gets a paired t-test over consecutive steps. That needs no assumption
about the layer, and what training changes on both workers cancels out.
"""

import numpy as np

from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits
from tf_syncdist.proto import tf_syncdist_pb2 as pb

MIN_STEPS = 4
"""The test needs the means of this many steps."""

# Bounds the probability of a false alarm for one layer, even if all features are correlated.
_FALSE_ALARMS = 1e-4
# Smaller differences, relative to the variance of the layer's input, may be due to rounding.
_MIN_NOISE = 1e-6


def skewed_layer(one: pb.LayerMeans, other: pb.LayerMeans, num_workers: int) -> str | None:
    """Returns the name of a layer whose means differ by more than chance allows, or `None`."""
    if one.steps != other.steps or one.steps < MIN_STEPS:
        return None
    theirs = {layer.index: layer for layer in other.layers}
    for layer in one.layers:
        size = len(layer.means)
        if not size or size % one.steps or size != len(theirs.get(layer.index, layer).means):
            continue
        differences = np.subtract(layer.means, theirs.get(layer.index, layer).means)
        by_step = differences.reshape(one.steps, -1)
        # With `whole_batches=True`, a worker takes the pieces of its batches in turn, so a batch
        # that is sorted by class makes the difference periodic.
        if any(is_systematic(by_step, layer.variance, period) for period in (1, num_workers)):
            return layer.name
    return None


def is_systematic(differences: np.ndarray, variance: float, period: int) -> bool:
    """Returns whether the steps at the same place of each period share a nonzero difference."""
    cycles = len(differences) // period
    if cycles < 2 or not np.isfinite(differences).all() or not variance > 0:
        return False
    by_cycle = differences[: cycles * period].reshape(cycles, period, -1)
    noise = by_cycle.var(axis=0, ddof=1).mean(axis=0) + _MIN_NOISE * variance
    t_squared = np.mean(cycles * by_cycle.mean(axis=0) ** 2 / noise)
    freedom = (cycles - 1) * period
    # This bounds the tails of Student's distribution.
    return bool((1 + t_squared / freedom) ** (-freedom / 2) < _FALSE_ALARMS)


def fails_job(job: Traits) -> bool:
    """Returns whether skewed parts are an error, because the job could synchronize the layers."""
    return job.isdisjoint({Trait.INEXACT, Trait.CUTOFF, Trait.PARTIAL})


def warning(layer: str, job: Traits) -> str:
    change = advise(Problem.SKEWED_STATISTICS, job)
    alternative = f". Or pass {change} to the strategy" if change else ""
    return (
        "get systematically different examples, and may have different classes or labels: their "
        f"statistics in the layer {layer[:100]!r} differ in step after step. Batch normalization "
        "removes that difference, so the model may be much worse than that of one process. Mix "
        "the examples: shuffle them before `batch`, and with `whole_batches=True`, put all classes "
        f"into each file{alternative}"
    )


def error(layer: str, workers: tuple[int, int], job: Traits) -> str:
    return (
        f"Workers {min(workers)} and {max(workers)} {warning(layer, job)}. To keep each replica's "
        "own statistics, pass `synchronize_batch_norm=False`."
    )
