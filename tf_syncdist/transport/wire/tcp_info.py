"""Reads the kernel's measurements of a TCP connection."""

import contextlib
import pathlib
import socket
import struct

from tf_syncdist.transport.wire.connection_count import TcpState

# Fields of Linux's `struct tcp_info`, in the order in which `measure` unpacks them.
_INFO = struct.Struct("=2xBB4xI4xI4xI16xI4xII8xI4xII16xIQ32xII16xQQQ36xI")
_MICROSECOND = 1e-6
_INITIAL_WINDOW_PACKETS = 10
_DEFAULT_MAX_BUFFER_BYTES = 4 * 2**20


def max_buffer_bytes() -> int:
    """Returns the size up to which the kernel grows a connection's send buffer."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(pathlib.Path("/proc/sys/net/ipv4/tcp_wmem").read_text().split()[2])
    return _DEFAULT_MAX_BUFFER_BYTES


def measure(connected: socket.socket, message_rtt_seconds: float = 0.0) -> TcpState:
    """Returns the connection's state; an estimate if the kernel lacks it or measures a proxy."""
    info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    retries, probes, timeout, mss, unacked, *rest = _INFO.unpack(info.ljust(_INFO.size, b"\0"))
    idle_ms, data_ms, ack_ms, rtt, threshold, window, retransmitted = rest[:7]
    pacing_rate, unsent, min_rtt, busy, limited, buffer_limited, receiver_window = rest[7:]
    silent_seconds = min(data_ms, ack_ms) / 1000 if max(retries, probes) > 1 else 0.0
    # gVisor reports zeros, and a proxy ends the connection early. The margin is for busy hosts.
    least = min(min_rtt or rtt, rtt) * _MICROSECOND  # It is 2**32 - 1 until the first sample.
    if (is_hidden := message_rtt_seconds > 4 * least + 0.01) or not (mss and min_rtt):
        seconds = message_rtt_seconds if is_hidden else min(least, message_rtt_seconds or least)
        return TcpState(min_rtt_seconds=seconds, silent_seconds=silent_seconds, is_estimate=True)
    if not unacked and 1000 * idle_ms > timeout:
        # Linux shrinks the window of an idle connection, but only at the next write.
        window = min(window, _INITIAL_WINDOW_PACKETS)
    return TcpState(
        rtt_seconds=rtt * _MICROSECOND,
        min_rtt_seconds=least,
        in_flight_bytes=unacked * mss,
        unsent_bytes=unsent,
        window_bytes=window * mss,
        receiver_window_bytes=receiver_window if len(info) == _INFO.size else window * mss,
        buffer_bytes=connected.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF),
        pacing_bytes_per_second=pacing_rate,
        has_backed_off=retransmitted > 0 and window >= threshold,
        busy_seconds=busy * _MICROSECOND,
        receiver_limited_seconds=limited * _MICROSECOND,
        buffer_limited_seconds=buffer_limited * _MICROSECOND,
        silent_seconds=silent_seconds,
    )
