"""Which shards are behind thin links. Pure."""

import collections
import statistics
from collections.abc import Mapping, Sequence

# So often links are compared.
_PAUSE_SECONDS = 2.0
# Of so many of the last results of a shard the fastest one counts.
_RESULTS = 2

# A link that is this much thinner than most holds the others up, if anybody has to wait for it.
_THINNESS = 3.0
_LEAST_PART = 0.1
# Nobody waits long for one that takes no more than this.
_LEAST_SECONDS = 0.1
# Of such a link not even this is left when it has recovered, so that nothing changes to and fro.
_RECOVERED = 2.0


class LinkSpeeds:
    """Compares how fast results come from each shard.

    A host that is busy or stands still for a moment delays one of them, a thin link all.
    """

    def __init__(self, now: float) -> None:
        self._since = now
        # Seconds per byte of each shard's last results, and the seconds of those since then.
        self._paces: dict[int, collections.deque[float]] = {}
        self._seconds: dict[int, float] = {}

    def add(self, shard: int, nbytes: int, seconds: float) -> None:
        """Takes note of a result, and of how long it took from its first byte to its last."""
        paces = self._paces.setdefault(shard, collections.deque(maxlen=_RESULTS))
        paces.append(seconds / nbytes)
        self._seconds[shard] = self._seconds.get(shard, 0.0) + seconds

    def slow(self, now: float, before: frozenset[int]) -> frozenset[int]:
        """Returns the shards behind thin links; where nothing new is known, as it was before."""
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
    """Returns which shards are not slow any more, by how long the same data takes to each."""
    usual = statistics.median_high([s for shard, s in seconds.items() if shard not in slow])
    return frozenset(shard for shard in slow if seconds[shard] < _RECOVERED * usual)


def behind_thin_links(seconds: Sequence[float]) -> list[bool]:
    """Returns which services the same data takes much longer to reach than most."""
    usual = statistics.median(seconds)
    return [one > max(_LEAST_SECONDS, _THINNESS * usual) for one in seconds]
