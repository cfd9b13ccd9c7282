"""Detects shards with slow network links. No I/O, clocks or locks."""

import collections
import statistics
from collections.abc import Mapping, Sequence

# Interval between link comparisons.
_PAUSE_SECONDS = 2.0
# A link's speed is the fastest of this many recent results.
_RESULTS = 2

# A link is slow if it takes `_THINNESS` times the median time per byte, and its transfers take more
# than `_LEAST_PART` of the elapsed time.
_THINNESS = 3.0
_LEAST_PART = 0.1
# A probe that takes at most this long never marks a link as slow.
_LEAST_SECONDS = 0.1
# A slow link has recovered below this multiple of the median. The gap to `_THINNESS` prevents
# flapping.
_RECOVERED = 2.0


class LinkSpeeds:
    """Compares the rates at which results arrive from the shards.

    A busy or briefly stalled host delays one result, whereas a slow link delays all of them.
    """

    def __init__(self, now: float) -> None:
        self._since = now
        # By shard: seconds per byte of recent results, and transfer time since the last comparison.
        self._paces: dict[int, collections.deque[float]] = {}
        self._seconds: dict[int, float] = {}
        # By shard: the bytes and the transfer time of this step's slices so far.
        self._pooled: dict[int, tuple[int, float]] = {}

    def add_slice(self, shard: int, nbytes: int, seconds: float) -> None:
        """Records one of many small results of a step, which together count as one.

        A single one says little, because it may have been in the socket's buffer already.
        """
        bytes_before, seconds_before = self._pooled.get(shard, (0, 0.0))
        self._pooled[shard] = (bytes_before + nbytes, seconds_before + seconds)

    def add(self, shard: int, nbytes: int, seconds: float) -> None:
        """Records a result's size and its transfer time from first to last byte."""
        paces = self._paces.setdefault(shard, collections.deque(maxlen=_RESULTS))
        paces.append(seconds / nbytes)
        self._seconds[shard] = self._seconds.get(shard, 0.0) + seconds

    def slow(self, now: float, before: frozenset[int]) -> frozenset[int]:
        """Returns the shards with slow links. Call it after each step.

        Unmeasured shards keep their status in `before`.
        """
        while self._pooled:
            shard, pooled = self._pooled.popitem()
            self.add(shard, *pooled)
        passed = now - self._since
        if passed < _PAUSE_SECONDS:
            return before
        seconds, self._seconds, self._since = self._seconds, {}, now
        known = {s: min(self._paces[s]) for s in seconds if len(self._paces[s]) == _RESULTS}
        if not known:
            return before
        usual = statistics.median(known.values())
        thin = {
            shard
            for shard, pace in known.items()
            if pace > _THINNESS * usual
            and (shard in before or seconds[shard] > _LEAST_PART * passed)
        }
        return (before - known.keys()) | thin


def recovered(seconds: Mapping[int, float], slow: frozenset[int]) -> frozenset[int]:
    """Returns the shards in `slow` whose probe times (`seconds`) are back to normal."""
    usual = statistics.median_high([s for shard, s in seconds.items() if shard not in slow])
    return frozenset(shard for shard in slow if seconds[shard] < _RECOVERED * usual)


def behind_thin_links(seconds: Sequence[float]) -> list[bool]:
    """Returns, for each service's probe time, whether it is far above the median (a slow link)."""
    usual = statistics.median(seconds)
    return [one > max(_LEAST_SECONDS, _THINNESS * usual) for one in seconds]
