"""Limits the bytes in flight per connection when many connections share a link.

Each TCP connection probes for more than its share of the bandwidth, so together they overflow the
link's queue and stall on retransmissions. Each connection therefore starts with a share of the
queue's capacity, and its window grows while the queueing delay stays low, as on a fast link. No
fixed window fills a fast link with high latency, so there the kernel sizes the window until packets
start to queue.
"""

import contextlib
import socket
from typing import NamedTuple

from tf_syncdist.transport.wire import tcp_info

# Assumed capacity of a link's queue, and the minimum window of one connection.
_LINK_BYTES = 128 * 1024
_LEAST_BYTES = 16 * 1024
# By default, Linux allows larger send buffers only through autotuning.
_MOST_BYTES = 200 * 1024

# Packets are queueing if the round-trip time exceeds its minimum by this much.
_QUICK_MICROSECONDS = 1000
# Above this minimum round-trip time, a link needs far more than a fixed window.
_FAR_MICROSECONDS = 1000

# Below this round-trip time, `_MOST_BYTES` fills even the fastest link.
_NEAR_MICROSECONDS = 100

# SO_BUF_LOCK, which Python does not define. It requires Linux 5.15.
_BUFFER_LOCK = 72


class RoundTrip(NamedTuple):
    """The current and the minimum round-trip time of a connection, in microseconds."""

    now: int
    least: int


class SendWindow:
    """Chooses `nbytes`, a connection's limit on bytes in flight. No I/O, clocks or locks.

    `None` leaves the limit to the kernel, as on a link that is not shared.
    """

    def __init__(self, connections: int, seen: RoundTrip) -> None:
        self._least = max(_LEAST_BYTES, _LINK_BYTES // max(1, connections))
        is_free = connections < 2 or seen.least > _FAR_MICROSECONDS
        self.nbytes = None if is_free else self._least
        # Whether to try kernel autotuning while packets do not queue. It is tried only once.
        self._may_free = not is_free and seen.least > _NEAR_MICROSECONDS

    def look(self, seen: RoundTrip) -> bool:
        """Adapts the send window to the measured round-trip time; returns whether it changed."""
        before, waits = self.nbytes, seen.now - seen.least
        if before is None:
            if self._may_free and waits > 2 * _QUICK_MICROSECONDS:
                self.nbytes, self._may_free = _MOST_BYTES // 2, False
        elif waits < _QUICK_MICROSECONDS:
            is_most = before == _MOST_BYTES
            self.nbytes = None if is_most and self._may_free else min(2 * before, _MOST_BYTES)
        elif waits > 2 * _QUICK_MICROSECONDS:
            self.nbytes = max(before // 2, self._least)
        return self.nbytes != before


class LinkShare:
    """Limits a socket's send buffer to its share of a link that `connections` sockets use."""

    def __init__(self, connected: socket.socket, connections: int) -> None:
        self._socket = connected
        # Within a machine there is no queue, and no packet is lost.
        is_near = connected.getsockname()[0] == connected.getpeername()[0]
        self._window = SendWindow(0 if is_near else connections, self._round_trip())
        self._apply()

    def adapt(self, sent_bytes: int) -> None:
        """Resizes the send buffer from the round-trip time, after a send that could fill it."""
        # The kernel doubles the size that is set.
        if sent_bytes > 2 * _LEAST_BYTES and self._window.look(self._round_trip()):
            self._apply()

    def _round_trip(self) -> RoundTrip:
        state = tcp_info.measure(self._socket)
        return RoundTrip(round(1e6 * state.rtt_seconds), round(1e6 * state.min_rtt_seconds))

    def _apply(self) -> None:
        if self._window.nbytes is not None:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, self._window.nbytes)
            return
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, _BUFFER_LOCK, 0)
