"""Sends a worker's heartbeats to a shard, and detects when the shard or its host fails."""

import contextlib
import errno
import math
import os
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Collection, Iterable
from typing import Any

import grpc

from tf_syncdist.cluster.ports import host_of
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.heartbeat_socket import HeartbeatSocket
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.transport.wire.shared_segment import host_id

# Minimum timeout for a shard, which may be busy for longer than a worker's timeout.
_LEAST_PATIENCE_SECONDS = 5.0

# Minimum time for which a service must be unresponsive before a failover.
_LEAST_MOVING_SECONDS = 1.2
# An unreachable host fails over sooner. These are the heartbeat interval, the heartbeat timeout and
# the host probe timeout, as fractions of `detection_seconds`. Every worker sends heartbeats to
# every host.
_PAUSE_PART, _BEAT_PART, _MACHINE_PART = 0.1, 0.05, 0.15

# Maximum pause after a failure: a restarted shard may expect heartbeats this often.
_MOST_PAUSE_SECONDS = 0.25

_MAX_DOUBLINGS = 4

# The minimum time between two attempts to open a socket for heartbeats.
_SOCKET_RETRY_SECONDS = 30.0

# An aggregator vouches for a busy worker for this fraction of `timeout_seconds`. If the worker
# hangs forever, it is then evicted before the waits of the other workers time out.
_VOUCHED_PART = 0.5
# The longest pause as a fraction of `timeout_seconds`: a wait must be reported before it expires.
_ACTIVITY_PART = 0.1

# Number of host probes. A packet may be lost, or this process may have been suspended.
_ATTEMPTS = 4
_ANSWERS = (0, errno.ECONNREFUSED, errno.ECONNRESET)

# Ends a connection at once, so that nothing is left of it.
_NO_LINGER = struct.pack("ii", 1, 0)

# A resolved socket address.
Endpoint = tuple[Any, ...]


def beat(
    channel: grpc.Channel, credentials: Credentials, request: pb.BeatRequest, seconds: float
) -> pb.BeatReply:
    """Sends one heartbeat RPC to a service, and returns its reply within `seconds`."""
    call = channel.unary_unary(
        messages.BEAT, pb.BeatRequest.SerializeToString, pb.BeatReply.FromString
    )
    return call(request, timeout=seconds, metadata=credentials.metadata)


class Heartbeat:
    """A thread that sends heartbeats to a shard over a dedicated connection.

    On a slow link, gradients could delay a heartbeat on a shared connection for many seconds.
    Heartbeats are gRPC calls until the aggregator's data port has accepted a socket for them.

    Args:
        on_heard: Called after each reply, with the address and the shards there that know this
            worker; with no shards after a long time without a reply.
        on_lost: Called with the address if the host stops responding and failover is possible.
        lost: Returns the workers on recently lost hosts, which heartbeats report to the shard.
        watched: Returns all addresses to which this worker sends heartbeats.
        activity: Returns whether this worker is waiting or busy.
        on_verdict: Called with the answer to that; see `control/hang_detector.py`.

    Attributes:
        is_answered: Whether the latest heartbeat got a reply.
        reachable_since: When the latest outage of several seconds has ended.
        delay_seconds: The aggregator's delay in its latest reply; `None` if it is unresponsive.
        mean_delay_seconds: Its mean delay in that reply; see `DelayMeter`.
    """

    def __init__(
        self,
        address: str,
        config: SessionConfig,
        incarnation: int,
        on_heard: Callable[[str, Collection[int]], None],
        on_lost: Callable[[str], None],
        lost: Callable[[], Iterable[int]],
        watched: Callable[[], Iterable[str]],
        activity: Callable[[], pb.Activity],
        on_verdict: Callable[[pb.HangVerdict], None],
    ) -> None:
        self._address, self._config, self._incarnation = address, config, incarnation
        self._on_heard, self._on_lost, self._lost = on_heard, on_lost, lost
        self._watched, self._host = watched, host_id()
        self._activity, self._on_verdict = activity, on_verdict
        detection_seconds, base = config.failure_timeout_seconds, max(config.detection_seconds, 1.0)
        self._timeout = self._first_timeout = max(detection_seconds, 1.0)
        self._pause = self._timeout / 4
        self._patience = max(3 * detection_seconds, _LEAST_PATIENCE_SECONDS)
        if config.can_move:
            # A short timeout triggers the host probe early. On a live host, the service may be
            # busy.
            self._first_timeout = _BEAT_PART * base * config.timer_scale
            self._pause = _PAUSE_PART * base * config.timer_scale
            self._timeout = _MACHINE_PART * base
            self._patience = max(_LEAST_MOVING_SECONDS, detection_seconds)
        self._pause = min(self._pause, max(1.0, _ACTIVITY_PART * config.timeout_seconds))
        if address == config.own_standby:
            # It must notice a missing heartbeat before the shortest timeout of any shard.
            self._pause = min(self._pause, _MOST_PAUSE_SECONDS * config.timer_scale)
        # Counts the calls of `disconnect`, after which the name may lead to another host.
        self._generation = 0
        # The generation in which the host was last probed, and the endpoint at which it answered.
        self._machine: tuple[int, Endpoint | None] = (-1, None)
        self.is_answered, self.reachable_since = False, time.monotonic()
        self.delay_seconds: float | None = None
        self.mean_delay_seconds = 0.0
        self._lock = threading.Lock()
        self._channel: grpc.Channel | None = config.credentials.channel(address)
        self._socket: HeartbeatSocket | None = None
        self._next_socket_at = math.inf if config.transport == "grpc" else -math.inf
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="tf_syncdist_beat", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stops sending heartbeats. Idempotent."""
        if not self._closed.is_set():
            self._closed.set()
            self.disconnect()
            if threading.current_thread() is not self._thread:
                self._thread.join(2.0)

    def disconnect(self) -> None:
        """Closes the heartbeat connection, so that the next one resolves the host name again."""
        with self._lock:
            self._generation += 1
        self._close_channel()
        self._close_socket()

    def _close_channel(self) -> None:
        with self._lock:
            former, self._channel = self._channel, None
        if former is not None:
            former.close()

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _say(self, timeout_seconds: float) -> pb.BeatReply:
        request = pb.BeatRequest(
            worker=self._config.worker,
            incarnation=self._incarnation,
            lost=self._lost(),
            vouch=self._vouch_request(),
            activity=self._activity(),
        )
        if self._socket is not None and self._socket.is_open:
            if (reply := self._socket.call(request, timeout_seconds)) is not None:
                # The aggregator would close the idle channel, which gRPC logs as an error.
                self._close_channel()
                return reply
        return self._call_grpc(request, timeout_seconds)

    def _call_grpc(self, request: pb.BeatRequest, timeout_seconds: float) -> pb.BeatReply:
        with self._lock:
            credentials, generation = self._config.credentials, self._generation
            channel = self._channel = self._channel or credentials.channel(self._address)
        if self._closed.is_set():
            self.disconnect()
        request.wants_socket = time.monotonic() >= self._next_socket_at
        reply = beat(channel, credentials, request, timeout_seconds)
        with self._lock:
            if reply.HasField("socket") and generation == self._generation:
                self._close_socket()
                self._socket = HeartbeatSocket(host_of(self._address), reply.socket, credentials)
                self._next_socket_at = time.monotonic() + _SOCKET_RETRY_SECONDS
        return reply

    def _vouch_request(self) -> pb.VouchRequest | None:
        """Returns what asks an aggregator on this host to vouch; see `control/vouching.py`."""
        config = self._config
        if config.can_move and self._address != config.own_standby:
            return None
        return pb.VouchRequest(
            host=self._host,
            pid=os.getpid(),
            # Without failover, all aggregators are on this host and observe the worker themselves.
            addresses=self._watched() if config.can_move else [self._address],
            interval_seconds=self._pause,
            max_seconds=_VOUCHED_PART * config.timeout_seconds,
        )

    def _learn_machine(self) -> None:
        """Records the shard host's endpoint for TCP liveness probes, if it answers them.

        A firewall may block the probes even though the host is up.
        """
        generation = self._generation
        if self._config.can_move and generation != self._machine[0]:
            endpoint = endpoint_of(self._address)
            is_there = endpoint is not None and answers(endpoint, self._timeout)
            self._machine = (generation, endpoint if is_there else None)

    def _look_at_machine(self) -> None:
        """Probes the shard's host, and reports it as lost if it does not respond."""
        generation, endpoint = self._machine
        if endpoint is None or answers(endpoint, self._timeout):
            return
        if generation == self._generation and not self._closed.is_set():
            self._on_lost(self._address)

    def _call_seconds(self, failures: int, unanswered_seconds: float) -> float:
        """Returns the deadline of a heartbeat. It grows, so that a starved service can meet it."""
        if not failures:
            return self._first_timeout
        backoff = self._timeout * self._config.timer_scale * 2 ** min(failures - 1, _MAX_DOUBLINGS)
        return max(self._timeout, min(backoff, self._patience - unanswered_seconds))

    def _beat(self) -> None:
        failures, answered, pause = 0, time.monotonic(), 0.0
        while not self._closed.wait(pause):
            pause = min(self._pause, _MOST_PAUSE_SECONDS * self._config.timer_scale)
            try:
                reply = self._say(self._call_seconds(failures, time.monotonic() - answered))
                pause = min(self._pause, max(0.05, reply.next_seconds))
                if failures > 2 or (failures and time.monotonic() - answered > 3.0):
                    self.reachable_since = time.monotonic()
                failures, answered = 0, time.monotonic()
                self.is_answered, self.delay_seconds = True, reply.delay_seconds
                self.mean_delay_seconds = reply.mean_delay_seconds
                self._learn_machine()
                if not self._closed.is_set():
                    self._on_heard(self._address, reply.known)
                    self._on_verdict(reply.hang_verdict)
            except Exception:  # noqa: BLE001 - a channel was closed, files or threads are scarce
                failures, self.is_answered = failures + 1, False
                self._look_at_machine()
                # One failure is inconclusive, because this process may have been suspended.
                if failures > 2 and time.monotonic() - answered > self._patience:
                    answered, self.delay_seconds = time.monotonic(), None
                    self._close_socket()
                    if not self._closed.is_set():
                        self._on_heard(self._address, ())


def endpoint_of(address: str) -> Endpoint | None:
    """Resolves "host:port" to a socket endpoint; returns `None` if that fails."""
    host, _, port = address.rpartition(":")
    try:
        return socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)[0]
    except OSError, ValueError:
        return None


def answers(endpoint: Endpoint, seconds: float) -> bool:
    """Returns whether a host is up: it accepts or refuses a TCP connection within `seconds`.

    The kernel responds even if the process is suspended or starved of CPU time.
    """
    try:
        with contextlib.ExitStack() as stack:
            ready = stack.enter_context(selectors.DefaultSelector())
            for _ in range(_ATTEMPTS):
                sock = stack.enter_context(socket.socket(*endpoint[:3]))
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                code = sock.connect_ex(endpoint[4])
                if code in _ANSWERS:
                    return True
                if code == errno.EINPROGRESS:
                    ready.register(sock, selectors.EVENT_WRITE, sock)
                left = seconds / _ATTEMPTS
                deadline = time.monotonic() + left
                while left > 0:
                    # Poll even after the deadline, in case this process was suspended.
                    left = deadline - time.monotonic()
                    for key, _ in ready.select(max(0.0, left)):
                        ready.unregister(key.fileobj)
                        if key.data.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in _ANSWERS:
                            return True
            return False
    except OSError:
        # This process has too many files open to find out.
        return True
