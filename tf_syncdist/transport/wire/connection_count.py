"""Decides how many TCP connections a stream needs, and what each can take. No I/O, clocks or locks.

A connection sends at most one window per round trip. More connections help only if the window, and
not the path, limits the rate. A full path shows itself by a queue, which lengthens the round trip.

On a short and fast path, the limit is instead the core that encrypts and copies. There, each
connection has a thread at both ends, and a large message is divided among them.
"""

import sys
from collections.abc import Sequence
from typing import NamedTuple

# The limit for one direction of a stream.
MAX_CONNECTIONS = 16
# The limit for a process, beyond the first connection in each direction of each stream.
MAX_FURTHER_CONNECTIONS = 64
# A smaller chunk costs too much CPU time, and a larger one delays urgent messages.
MIN_CHUNK_BYTES, MAX_CHUNK_BYTES = 2**15, 2**20
_CHUNKS_PER_WINDOW = 4

# Below these round-trip times, Linux's default buffer of 4 MiB allows more than 10 Gb/s, or 1 Gb/s.
_FAR_SECONDS, _VERY_FAR_SECONDS = 0.002, 0.03
# Packets are queueing if the round-trip time exceeds its minimum by this factor.
_QUEUEING = 1.25
# Buffers start small, so they count as a lasting limit only after this many round trips.
_RAMP_ROUND_TRIPS = 20
# A send buffer is a lasting limit if it is full for this fraction of the time. The last round trip
# of each transfer never counts as limited.
_BUFFER_LIMITED_FRACTION = 0.25
# Even with pacing, this much can leave at once.
_PACED_BURST_BYTES = 2**17
# A smaller window opens again too quickly to be worth the CPU time of keeping it open.
_LARGE_WINDOW_BYTES = 2**18
# New connections need several round trips to reach their rate, so the first increase is large.
_FIRST_INCREASE = 4

# More threads for one task gain little, because the memory's bandwidth limits them.
MAX_THREADS = 8
# The minimum size of the chunk that a thread gets of a divided message.
MIN_PARALLEL_CHUNK_BYTES = 2**18
# A host's worker and its aggregator each send to and receive from every peer.
_TASKS_PER_PEER = 4
# On a slower connection, about 2 Gb/s, one thread is mostly idle.
_FAST_BYTES_PER_SECOND = 2**28
# A connection's speed is judged by this much data, which is several times the kernel's buffers.
_JUDGED_BYTES = 2**25


class TcpState(NamedTuple):
    """The kernel's measurements of a sending connection.

    Attributes:
        window_bytes: The congestion window.
        pacing_bytes_per_second: The rate that the kernel does not exceed if it paces packets.
        has_backed_off: Whether packet loss has ended the window's exponential growth.
        busy_seconds: For how long the connection has had data to deliver.
        receiver_limited_seconds: The part of that time in which the receiver's window was full.
        buffer_limited_seconds: The part of that time in which the send buffer was full.
        silent_seconds: For how long the peer has ignored retransmissions or keepalive probes.
        is_estimate: Whether only the round trip is known.
    """

    rtt_seconds: float = 0.0
    min_rtt_seconds: float = 0.0
    in_flight_bytes: int = 0
    unsent_bytes: int = 0
    window_bytes: int = 0
    receiver_window_bytes: int = 0
    buffer_bytes: int = 0
    pacing_bytes_per_second: int = 0
    has_backed_off: bool = False
    busy_seconds: float = 0.0
    receiver_limited_seconds: float = 0.0
    buffer_limited_seconds: float = 0.0
    silent_seconds: float = 0.0
    is_estimate: bool = False

    @property
    def is_far(self) -> bool:
        """Whether the round trip is long enough for a window to limit the rate."""
        return self.min_rtt_seconds >= _FAR_SECONDS

    @property
    def has_large_window(self) -> bool:
        """Whether the window should be kept open between steps; see `window_keeper.py`."""
        return self.is_far and (self.is_estimate or self.window_bytes >= _LARGE_WINDOW_BYTES)

    @property
    def chunk_bytes(self) -> int:
        """How much to write next, or 0 if that would have to wait for an acknowledgement."""
        if self.is_estimate:
            return _LARGE_WINDOW_BYTES
        # Linux wakes a waiting writer only while a third of the buffer is free.
        limit = min(self.window_bytes, self.receiver_window_bytes, 5 * self.buffer_bytes // 8)
        room = limit - self.in_flight_bytes - self.unsent_bytes
        if room < MIN_CHUNK_BYTES:
            return 0
        return max(
            min(room, self.window_bytes // _CHUNKS_PER_WINDOW, MAX_CHUNK_BYTES), MIN_CHUNK_BYTES
        )

    @property
    def _observed_seconds(self) -> float:
        return max(self.busy_seconds, _RAMP_ROUND_TRIPS * self.min_rtt_seconds)

    @property
    def is_often_buffer_limited(self) -> bool:
        return self.buffer_limited_seconds > _BUFFER_LIMITED_FRACTION * self._observed_seconds

    def is_window_limited(self, max_buffer_bytes: int) -> bool:
        """Whether a buffer or packet loss keeps the connection below the rate of its path."""
        if not self.is_far or self.rtt_seconds > _QUEUEING * self.min_rtt_seconds:
            return False
        is_buffer_full = 2 * self.in_flight_bytes > max_buffer_bytes
        is_receiver_full = 2 * self.receiver_limited_seconds > self._observed_seconds
        is_very_far = self.is_estimate and self.min_rtt_seconds > _VERY_FAR_SECONDS
        is_lossy = self.has_backed_off and self.in_flight_bytes >= self.window_bytes
        return is_buffer_full or is_receiver_full or is_lossy or is_very_far


def disproves_pacing(before: TcpState, after: TcpState, nbytes: int, seconds: float) -> bool:
    """Returns whether a write of `nbytes` left too fast for a kernel that paces packets.

    BBR and the `fq` queueing discipline pace each connection, which no socket option reveals.
    """
    sent_bytes = before.unsent_bytes + nbytes - after.unsent_bytes
    rate = max(before.pacing_bytes_per_second, after.pacing_bytes_per_second)
    return sent_bytes > _PACED_BURST_BYTES + 1.5 * rate * seconds


def wanted_connections(
    states: Sequence[TcpState], max_buffer_bytes: int, shares_link: bool = False
) -> int:
    """Returns how many connections a sender needs, given those that it has; never fewer.

    Args:
        states: One for each connection.
        max_buffer_bytes: The size up to which the kernel grows a send buffer.
        shares_link: Whether the host also sends to other hosts. Those streams fill the link
            together although each buffer is full now and then. More connections would then only
            cost CPU time.
    """
    if shares_link and len(states) == 1 and not states[0].is_often_buffer_limited:
        max_buffer_bytes = sys.maxsize
    if 2 * sum(state.is_window_limited(max_buffer_bytes) for state in states) <= len(states):
        return len(states)
    return min(max(_FIRST_INCREASE, 3 * len(states) // 2), MAX_CONNECTIONS)


def parallel_connections(cores: int, num_peers: int) -> int:
    """Returns how many connections with a thread each a host's cores allow per direction."""
    return max(1, min(cores // (_TASKS_PER_PEER * max(1, num_peers)), MAX_THREADS))


class SpeedCheck:
    """Finds out from its large messages whether a connection is fast enough to occupy a core."""

    def __init__(self) -> None:
        self._nbytes, self._seconds, self._busy_since = 0, 0.0, 0.0

    def is_fast(self, nbytes: int, seconds: float, state: TcpState) -> bool:
        """Records a write that took `seconds`; returns `False` until enough have been recorded."""
        self._nbytes += nbytes
        self._seconds += seconds
        if self._nbytes < _JUDGED_BYTES:
            return False
        # A write that fits into the buffer returns at once, whereas the kernel stays busy.
        seconds = max(self._seconds, state.busy_seconds - self._busy_since)
        is_fast = self._nbytes > _FAST_BYTES_PER_SECOND * seconds
        self._nbytes, self._seconds, self._busy_since = 0, 0.0, state.busy_seconds
        return is_fast


def allowed_connections(num_workers: int, num_shards: int) -> int:
    """Returns the limit for one direction of a stream in a job of this size.

    Each stream gets an equal part of its process's limit, because the slowest one delays a step.
    """
    directions = 2 * max(num_workers, num_shards)
    return min(1 + MAX_FURTHER_CONNECTIONS // directions, MAX_CONNECTIONS)
