"""Chooses which standbys a worker probes, so that probe traffic does not grow with the job.

In a job of up to `_SAMPLE` machines, a worker probes all of them. No I/O, clocks or locks.
"""

import itertools
from collections.abc import Sequence

from tf_syncdist.control.shard_config import MAX_SHARDS

_SAMPLE = 8

# A search starts with this many probes per pause, and doubles them up to the maximum.
_MIN_WIDTH, _MAX_WIDTH = 2, 32

# The standbys that may get a shard: some more than there are shards, in case some are unreachable.
_MAX_CANDIDATES = MAX_SHARDS + 8
# How many of them each worker measures.
_MEASURED_PER_WORKER = 16


def first_sample(num_standbys: int, worker: int) -> list[int]:
    """Returns the standbys that a new process asks first whether its job is running.

    The coordinator is usually on one of the first, and every candidate hosts another shard.
    """
    if num_standbys <= _SAMPLE:
        return list(range(num_standbys))
    half, candidates = _SAMPLE // 2, num_candidates(num_standbys)
    spread = ((worker + i * candidates // half) % candidates for i in range(half))
    return sorted({*range(half), *spread})


def num_candidates(num_standbys: int) -> int:
    return min(num_standbys, _MAX_CANDIDATES)


def measured_by(worker: int, num_standbys: int) -> list[int]:
    """Returns the standby services whose bandwidth this worker measures.

    Together, the workers cover all candidates.
    """
    candidates = num_candidates(num_standbys)
    count = min(candidates, _MEASURED_PER_WORKER)
    return sorted((worker * count + i) % candidates for i in range(count))


def timed_links(hosts: Sequence[int]) -> list[tuple[int, int]]:
    """Pairs each host with a neighbor. With an odd count, the first host is in two pairs."""
    targets = [*hosts[1:], hosts[0]] if len(hosts) > 1 else []
    return list(zip(hosts[::2], targets[::2], strict=False))


class ProbeSchedule:
    """Chooses the standbys for each periodic probe.

    Args:
        start: Where the rotation through all standbys starts; it differs between workers.
    """

    def __init__(self, num_standbys: int, start: int) -> None:
        self._num_standbys = num_standbys
        self._rotation = itertools.islice(itertools.cycle(range(num_standbys)), start, None)
        self._width = _MIN_WIDTH

    def routine(self) -> list[int]:
        """Returns the next standby in turn, for a worker that is connected to all shards."""
        self._width = _MIN_WIDTH
        return [next(self._rotation)]

    def search(self, targets: Sequence[int], has_coordinator: bool) -> list[int]:
        """Returns the standbys to probe for a lost shard; the search widens with each call.

        Half of them are near the targets, and half are chosen round-robin.

        Args:
            targets: The standbys at which the worker expects its missing shards.
            has_coordinator: Whether it is connected to the coordinator, which announces the shards'
                terms. A narrow search is enough then.
        """
        if self._num_standbys <= _SAMPLE:
            return list(range(self._num_standbys))
        half = min(self._width, _SAMPLE if has_coordinator else _MAX_WIDTH) // 2
        self._width = min(2 * self._width, _MAX_WIDTH)
        offsets = (offset for d in itertools.count(1) for offset in (d, 1 - d))
        near = ((target + offset) % self._num_standbys for offset in offsets for target in targets)
        return sorted({*itertools.islice(near, half), *itertools.islice(self._rotation, half)})
