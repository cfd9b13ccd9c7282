"""Derives from a job's measured link how finely its gradients are divided. No I/O or TensorFlow.

Each further bucket or slice costs about a millisecond of CPU time, so it pays only if its transfer
takes several times as long. All workers know the same speed, and so make the same plans.
"""

import math
from typing import NamedTuple


class _Size(NamedTuple):
    """The bytes that a link transfers in some seconds, within limits."""

    seconds: float
    min_bytes: int
    max_bytes: int


_UNDIVIDED = _Size(0.02, 2**16, 2**21)
_MIN_GROUP = _Size(0.01, 2**14, 2**18)
_MIN_SLICE = _Size(0.005, 2**13, 2**18)

# The P3 paper's slice, of float32 values. A slice grows with the link until it takes this long.
_PRIORITY_SLICE_BYTES, _PRIORITY_SLICE_SECONDS = 200_000, 0.004

# What XLA's segments add to a step: calls, copies and lost fusions. A GPU is launched
# asynchronously, so it needs less.
_SEGMENTS_CPU_SECONDS, _SEGMENTS_GPU_SECONDS = 0.02, 0.005

# The minimum that one thread is taken to send. A probe copies its data several times, and so shows
# less than the data path achieves.
_THREAD_SPEED = 2.0**30
# A link is limited by the CPUs if its probe takes at most this many times as long as a local one.
_CPU_BOUND_RATIO = 1.5


class LinkSpeed(NamedTuple):
    """The speed of the slowest link between the hosts of a job.

    Attributes:
        bytes_per_second: The speed; `None` if the job has not measured it.
    """

    bytes_per_second: float | None = None

    @classmethod
    def rounded(cls, seconds_per_byte: float) -> LinkSpeed:
        """Rounds to a power of two, so that most runs on the same hosts make the same plans."""
        return cls(2.0 ** -round(math.log2(seconds_per_byte)))

    @property
    def undivided_bytes(self) -> int:
        """The size up to which an all-reduce is not divided into groups of layers."""
        return self._bytes(_UNDIVIDED)

    @property
    def min_group_bytes(self) -> int:
        return self._bytes(_MIN_GROUP)

    @property
    def min_slice_bytes(self) -> int:
        """The size below which a bucket is not spread over further shards."""
        return self._bytes(_MIN_SLICE)

    def priority_slice_bytes(self, credit_bytes: int) -> int:
        """Returns the default slice size of `PriorityPropagation`."""
        nbytes = int((self.bytes_per_second or 0) * _PRIORITY_SLICE_SECONDS)
        return max(_PRIORITY_SLICE_BYTES, min(nbytes, credit_bytes))

    def needs_segments(self, gradient_bytes: int, on_gpu: bool) -> bool:
        """Returns whether overlap can save more time than XLA's segments cost."""
        if gradient_bytes <= self.undivided_bytes:
            return False
        if self.bytes_per_second is None:
            return True
        seconds = gradient_bytes / self.bytes_per_second
        if on_gpu:
            return seconds > _SEGMENTS_GPU_SECONDS
        # A CPU that is busy with the transfer cannot compute in the meantime.
        return self.bytes_per_second < _THREAD_SPEED and seconds > _SEGMENTS_CPU_SECONDS

    def _bytes(self, size: _Size) -> int:
        if self.bytes_per_second is None:
            return size.max_bytes
        return min(max(int(self.bytes_per_second * size.seconds), size.min_bytes), size.max_bytes)


def seconds_per_byte(to_peer: float, within_host: float, threads: int = 1) -> float:
    """Returns the inverse speed of a link.

    Args:
        to_peer: The seconds per byte of a probe over the link, which uses one thread.
        within_host: The same for a probe that stays on the host.
        threads: How many threads send gradients over the link if the CPU limits it.
    """
    if to_peer > _CPU_BOUND_RATIO * within_host:
        return to_peer
    # A probe that is too short to be timed counts as 0.
    return min(to_peer or math.inf, 1 / _THREAD_SPEED) / threads


UNMEASURED = LinkSpeed()
"""The link of a job on one host, or with `ps` tasks."""

SLOWEST = LinkSpeed(1.0)
"""A link on which gradients are divided as finely as possible."""
