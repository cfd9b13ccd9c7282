"""Simulates hosts that pause at random, which stops both their worker and their aggregator."""

from typing import NamedTuple

import numpy as np

from tf_syncdist.control.shard_config import MAX_SHARDS


class HostPauses(NamedTuple):
    """The pauses of a job in which each worker has a host of its own.

    Attributes:
        seconds: The length of a pause.
        gap_seconds: The mean of the exponentially distributed time between a host's pauses.
        hosts: How many hosts pause, starting with worker 0's.
        delays_aggregators: Whether these hosts also aggregate.
        seed: Decides when the hosts pause, which is the same under all policies.
    """

    seconds: float
    gap_seconds: float
    hosts: int
    delays_aggregators: bool = True
    seed: int = 0


class PauseSchedule:
    """Applies the pauses to one simulated job."""

    def __init__(self, pauses: HostPauses) -> None:
        self._hosts = [_Host(pauses, index) for index in range(pauses.hosts)]
        self._aggregators = self._hosts[:MAX_SHARDS] if pauses.delays_aggregators else []

    def step_seconds(self, starts: np.ndarray, seconds: np.ndarray) -> np.ndarray:
        """Returns the workers' step times with the pauses, if the steps begin at `starts`."""
        stretched = seconds.copy()
        for index, host in enumerate(self._hosts):
            stretched[index] = host.finish(starts[index], seconds[index]) - starts[index]
        return stretched

    def aggregated_at(self, closed_at: float) -> float:
        """Returns when the last aggregator has sent its part of a closed round's result."""
        return max((host.finish(closed_at, 0.0) for host in self._aggregators), default=closed_at)


class _Host:
    def __init__(self, pauses: HostPauses, index: int) -> None:
        self._pauses = pauses
        self._generator = np.random.default_rng([pauses.seed, index + 1])
        # For each pause: how long the host has run before it, and when it ends.
        self._run_before = self._ends = np.zeros(0)

    def finish(self, start: float, work_seconds: float) -> float:
        """Returns when work that is submitted at `start` is complete."""
        while not self._run_before.size or self._run_before[-1] <= start + work_seconds:
            self._draw_more()
        length, completed = self._pauses.seconds, self._ends.searchsorted(start)
        run = min(start - completed * length, self._run_before[completed]) + work_seconds
        return max(start, float(run + length * self._run_before.searchsorted(run, "right")))

    def _draw_more(self) -> None:
        known = self._run_before
        gaps = self._generator.exponential(self._pauses.gap_seconds, max(64, known.size))
        self._run_before = np.concatenate((known, known.max(initial=0.0) + gaps.cumsum()))
        counts = np.arange(1, self._run_before.size + 1)
        self._ends = self._run_before + counts * self._pauses.seconds
