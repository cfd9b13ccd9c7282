"""How much of a connection may be on its way, where many connections share a link.

TCP lets every one of them look for more bandwidth than its part, so together they overflow the
link's queue, and all wait for the packets that are sent again. So each has a part of what a queue
can take, and more as long as packets do not wait in it, which is so on a fast link. If the way is
long, too, no fixed part fills that, and the system decides until packets have to wait.
"""

import contextlib
import socket
import struct
from typing import NamedTuple

# What a link's queue can take from all connections, and the few packets that each needs.
_LINK_BYTES = 128 * 1024
_LEAST_BYTES = 16 * 1024
# Systems allow no more by default, unless they choose it themselves.
_MOST_BYTES = 200 * 1024

# Packets wait for others if they take so much longer than on an idle link.
_QUICK_MICROSECONDS = 1000
# If they take so long there, far more has to be on its way.
_FAR_MICROSECONDS = 1000

# Within this time, even the fastest link takes no more than `_MOST_BYTES`.
_NEAR_MICROSECONDS = 100

# Linux' SO_BUF_LOCK, which Python does not name. Older systems than 5.15 do not have it.
_BUFFER_LOCK = 72

# In Linux' `struct tcp_info`: the typical and the shortest round trip, in microseconds.
_INFO = struct.Struct("=68xI76xI")


class RoundTrip(NamedTuple):
    """How long a packet and its confirmation take now, and at least so far, in microseconds."""

    now: int
    least: int


class SendWindow:
    """Decides how much of a new connection may be on its way: `nbytes`. Pure.

    `None` leaves it to the system, as on a link that no others share.
    """

    def __init__(self, connections: int, seen: RoundTrip) -> None:
        self._least = max(_LEAST_BYTES, _LINK_BYTES // max(1, connections))
        is_free = connections < 2 or seen.least > _FAR_MICROSECONDS
        self.nbytes = None if is_free else self._least
        # Whether the system may decide as long as packets do not wait. It is tried once.
        self._may_free = not is_free and seen.least > _NEAR_MICROSECONDS

    def look(self, seen: RoundTrip) -> bool:
        """Takes note of what packets do now; returns whether `nbytes` has changed."""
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
    """Keeps a new connection to its part of a link, which so many connections share.

    It is a `struct.error` if the system does not tell what packets do, as Linux before 4.6.
    """

    def __init__(self, connected: socket.socket, connections: int) -> None:
        self._socket = connected
        # Within a machine there is no queue, and no packet is lost.
        is_near = connected.getsockname()[0] == connected.getpeername()[0]
        self._window = SendWindow(0 if is_near else connections, self._round_trip())
        self._apply()

    def adapt(self) -> None:
        """Takes note of what packets do; to be called after something large was sent."""
        if self._window.look(self._round_trip()):
            self._apply()

    def _round_trip(self) -> RoundTrip:
        info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        return RoundTrip(*_INFO.unpack(info))

    def _apply(self) -> None:
        if self._window.nbytes is not None:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, self._window.nbytes)
            return
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, _BUFFER_LOCK, 0)
