"""Simulates jobs in which slow workers contribute only the microbatches they have finished."""

import dataclasses
import math
import os

import numpy as np

from tf_syncdist.cutoff.policies.compute_threshold import ComputeThreshold, is_begun
from tf_syncdist.errors import TraceError
from tf_syncdist.simulation.jobs import SimulatedJob

# Number of fixed thresholds that `best_threshold` compares.
_CANDIDATES = 200


@dataclasses.dataclass(frozen=True)
class FixedThreshold:
    """A compute threshold that is the same in every round."""

    seconds: float

    def observe(self, seconds: np.ndarray) -> None:
        """Does nothing, because a fixed threshold does not adapt to measured times."""

    def plan(self) -> float:
        return self.seconds


# Sets the time after which workers start no more microbatches.
Threshold = ComputeThreshold | FixedThreshold


def simulate(
    seconds: np.ndarray, threshold: Threshold, finishes: bool = False, first_round: int = 0
) -> SimulatedJob:
    """Simulates a job whose workers start no microbatch after a compute threshold.

    With `finishes`, the round waits for the microbatches in progress, as in a real job. Otherwise
    they are aborted and the round ends at the threshold, but not before one microbatch is complete.
    `seconds` holds the microbatch times, [rounds, num_workers, microbatches].
    """
    numbers = np.arange(seconds.shape[2])
    used, lengths, limit = [], [], math.inf
    for row in seconds:
        limit = threshold.plan()
        ends = row.cumsum(axis=1)
        done = is_begun(numbers, ends - row, limit)
        closed = float(ends[done].max())
        if not finishes:
            closed = min(closed, max(limit, float(ends[:, 0].min())))
            done = ends <= closed
        used.append(done.sum(axis=1))
        lengths.append(closed)
        threshold.observe(np.where(done, row, np.nan))
    parts = np.array(used)[first_round:] / len(numbers)
    return SimulatedJob(
        parts.sum(axis=1),
        np.array(lengths)[first_round:],
        parts.sum(axis=0),
        (1 - parts).sum(axis=0),
        np.zeros(parts.shape[1], np.int64),
        f"no microbatch was started after {limit:.3g} s",
    )


def best_threshold(seconds: np.ndarray, finishes: bool = False) -> FixedThreshold:
    """Returns the fixed compute threshold with the highest throughput on the given times."""
    times = np.quantile(seconds.cumsum(axis=2), np.linspace(0, 1, _CANDIDATES))
    tried = [FixedThreshold(float(t)) for t in times]
    return max(tried, key=lambda fixed: simulate(seconds, fixed, finishes).throughput)


def load(path: str | os.PathLike) -> np.ndarray | None:
    """Reads a trace of microbatches: an .npz file with nothing but an array `seconds`.

    Returns `None` if the file is something else.
    """
    try:
        with np.load(path, allow_pickle=False) as file:
            if file.files != ["seconds"]:
                return None
            seconds = file["seconds"]
    except Exception:  # noqa: BLE001 - NumPy and zipfile raise anything about other files
        return None
    if seconds.ndim != 3 or 0 in seconds.shape or seconds.dtype.kind not in "fiu":
        raise TraceError(
            "Expected `seconds` as numbers of shape [rounds, workers, microbatches]. "
            f"Received: shape {list(seconds.shape)}, {seconds.dtype}, in {str(path)!r}."
        )
    wrong = ~(np.isfinite(seconds) & (seconds > 0))
    if wrong.any():
        place = [int(i) for i in np.argwhere(wrong)[0]]
        raise TraceError(
            f"Expected positive, finite times. Received: {seconds[tuple(place)]} in round "
            f"{place[0]}, worker {place[1]}, microbatch {place[2]}, in {str(path)!r}."
        )
    return seconds.astype(np.float64)
