"""Remembers which aggregators have delayed a job's rounds. No I/O or clocks.

An aggregator's delay covers only the last few seconds. If hosts pause at random, they are late in
turn, and often none of them is late when the job ends.
"""

import collections
from collections.abc import Collection, Mapping

SAMPLE_SECONDS = 1.0
# A throttled host is late in a few samples before the job excludes it, which needs no advice.
_MIN_LATE_SAMPLES, _MIN_LATE_FRACTION = 5, 0.1


class DelayHistory:
    """Accumulates samples of `Report.late_aggregators`."""

    def __init__(self) -> None:
        self._samples = self._late_samples = 0
        self._counts: collections.Counter[str] = collections.Counter()
        self._sums: dict[str, float] = collections.defaultdict(float)

    def add(self, delays: Mapping[str, float], excluded: Collection[str]) -> None:
        """Records the delays of the late hosts, except those `excluded` from aggregation."""
        hosts = [host for host in delays if host not in excluded]
        self._samples += 1
        self._late_samples += bool(hosts)
        for host in hosts:
            self._counts[host] += 1
            self._sums[host] += delays[host]

    def recurring(self) -> dict[str, float]:
        """Returns each host's mean delay while it was late; nothing if delays were rare."""
        if self._late_samples < max(_MIN_LATE_SAMPLES, _MIN_LATE_FRACTION * self._samples):
            return {}
        return {host: self._sums[host] / count for host, count in self._counts.items()}
