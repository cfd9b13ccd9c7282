"""Detects aggregators that often cannot run, as under a CPU quota or beside a noisy neighbor.

Every round needs every busy shard, so no cutoff hides such a host. Each aggregator measures how
late its own timer fires (`DelayMeter`), and workers compare these delays (`LateAggregators`).
Unlike the time until a result arrives, the delay does not depend on links or on other processes of
the job. It is also known while a host has no gradients, so recovery needs no trial.
"""

import collections
import math
import statistics
from collections.abc import Collection, Iterable, Mapping

from tf_syncdist.control.backoff import Backoff

# Below this mean delay, an aggregator is never late.
MIN_DELAY_SECONDS = 0.02

# The mean pause between two samples. Pauses vary by multiples of the golden ratio, because a fixed
# one could always end in the running part of a periodic quota.
_PAUSE_SECONDS = 0.2
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2

# A delay counts only if it shows in each of the recent periods, so a single stall has no effect.
_PERIOD_SECONDS, _PERIODS = 4.0, 3
# The samples in `DelayMeter.mean_seconds`: those of about a minute.
_MEAN_SAMPLES = 300

# An aggregator is late if its delay exceeds this multiple of the median and this part of a round.
_MEDIAN_FACTOR, _ROUND_FRACTION = 3.0, 0.05
# It has recovered below this fraction of the first limit. The gap prevents flapping.
_RECOVERED_FRACTION = 0.5


class DelayMeter:
    """Measures for how long an event at a random time waits until this process runs.

    Attributes:
        due_at: When `on_tick` must be called next.
        delay_seconds: The lowest of the mean delays in the recent periods.
        mean_seconds: The mean delay, which also shows irregular pauses.
    """

    def __init__(self, now: float, cpu_seconds: float) -> None:
        self.due_at, self._cpu_seconds = now, cpu_seconds
        self.delay_seconds = self.mean_seconds = 0.0
        self._delays: collections.deque[float] = collections.deque(maxlen=_MEAN_SAMPLES)
        self._phase = 0.0
        self._samples: collections.deque[tuple[float, float]] = collections.deque()

    def on_tick(self, now: float, cpu_seconds: float) -> None:
        """Takes a sample if one is due; `cpu_seconds` is the CPU time of this process."""
        if now < self.due_at:
            return
        # A process that is busy with its own work would be just as late on any other host.
        own_work, self._cpu_seconds = cpu_seconds - self._cpu_seconds, cpu_seconds
        self._delays.append(max(0.0, now - self.due_at - own_work))
        self.mean_seconds = statistics.fmean(self._delays)
        self._samples.append((now, self._delays[-1]))
        while now - self._samples[0][0] >= _PERIODS * _PERIOD_SECONDS:
            self._samples.popleft()
        periods = collections.defaultdict(list)
        for sampled_at, delay in self._samples:
            periods[(now - sampled_at) // _PERIOD_SECONDS].append(delay)
        is_complete = len(periods) == _PERIODS
        self.delay_seconds = min(map(statistics.fmean, periods.values())) if is_complete else 0.0
        self._phase = (self._phase + _GOLDEN_RATIO) % 1
        self.due_at = now + _PAUSE_SECONDS * (0.5 + self._phase)


class LateAggregators:
    """One worker's verdict on which standbys should get no gradients.

    A standby is readmitted when it has been punctual for the pause of its `Backoff`.

    Args:
        late: The standbys that the job has excluded already.
    """

    def __init__(self, now: float, late: Iterable[int] = ()) -> None:
        # For each late standby, when it was last seen to be late.
        self._late_at = dict.fromkeys(late, now)
        self._backoffs: dict[int, Backoff] = collections.defaultdict(Backoff)

    @property
    def standbys(self) -> frozenset[int]:
        return frozenset(self._late_at)

    def update(
        self,
        delays: Mapping[int, float],
        round_seconds: float,
        now: float,
        means: Collection[float] = (),
    ) -> None:
        """Compares the delays of the standbys that answer. The others keep their status.

        Args:
            means: Their `DelayMeter.mean_seconds`. If all hosts pause at random, most have had a
                recent period without a pause, but excluding the others would not help.
        """
        if not delays:
            return
        median = max(statistics.median_low(delays.values()), statistics.median_low(means or [0.0]))
        limit = max(MIN_DELAY_SECONDS, _MEDIAN_FACTOR * median)
        for standby in list(self._late_at):
            if delays.get(standby, math.inf) > _RECOVERED_FRACTION * limit:
                self._late_at[standby] = now
            elif now - self._late_at[standby] >= self._backoffs[standby].seconds:
                del self._late_at[standby]
        for standby in sorted(delays.keys() - self._late_at.keys(), key=lambda one: -delays[one]):
            # If hosts are late in turn, the links of the remaining ones must not get all traffic.
            has_room = len(delays.keys() & self._late_at.keys()) < len(delays) // 2
            if delays[standby] > max(limit, _ROUND_FRACTION * round_seconds) and has_room:
                self._late_at[standby] = now
                self._backoffs[standby].on_incident(now)
