"""The sending end of a striped stream; see `striped_socket.py`."""

import functools
import select
import threading
import time
from collections.abc import Callable, Sequence

from tf_syncdist.transport.wire import tcp_info
from tf_syncdist.transport.wire.connection_count import (
    MAX_CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    MIN_PARALLEL_CHUNK_BYTES,
    SpeedCheck,
    TcpState,
    disproves_pacing,
    wanted_connections,
)
from tf_syncdist.transport.wire.frame_reader import skip
from tf_syncdist.transport.wire.helper_threads import between, equal_ranges, threads_per_stream
from tf_syncdist.transport.wire.message_socket import MessageSocket, buffers_of
from tf_syncdist.transport.wire.messages import Sent
from tf_syncdist.transport.wire.striped_socket import FILLER, HEADER, POLL_SECONDS, StripedSocket
from tf_syncdist.transport.wire.window_keeper import WindowKeeper

# With several connections, each takes more data only while less than this is unsent. The rest stays
# in the sender's queue, where urgent messages can overtake it, and where a slow connection does not
# hold it back. Linux reports a socket as writable below half of this.
_UNSENT_BYTES = 2 * MIN_CHUNK_BYTES

# How long the sender waits for a busy connection with room before it checks the others again.
_DRAIN_SECONDS = 0.005

# This many large chunks on new connections are timed in a row. Their pacing rate is still low, so
# they show best whether the kernel enforces it.
_FIRST_PROBES, _PROBE_BYTES = 16, 2**18


class StripedSender(StripedSocket):
    """Sends like a `MessageSocket`, on the connections that have room in their windows."""

    _SENDS = True

    def __init__(
        self,
        first: MessageSocket,
        on_wanted: Callable[[StripedSocket, int], None] = lambda striped, wanted: None,
    ) -> None:
        super().__init__(first, on_wanted)
        # The connections, the least recently used first. They take turns, because Linux enlarges
        # only a window that is used.
        self._turns = [first]
        self._may_be_paced, self._first_probes = True, _FIRST_PROBES
        self._max_buffer_bytes = tcp_info.max_buffer_bytes()
        self._num_peers, self._speed = 1, SpeedCheck()
        self._is_far = first.measure().is_far
        # What `send_now` has left: a connection with the rest of a chunk, and then further bytes.
        self._unfinished: MessageSocket | None = None
        self._left = b""
        # The keeper's thread skips the connections that have been used since its last turn.
        self._keeper, self._used = WindowKeeper(self._fill_pause), set[MessageSocket]()
        self._writing, self._has_ended = threading.Lock(), False

    def share_link(self, connections: int) -> None:
        """Records how many streams share the link. On a long one, the kernel sizes the windows."""
        self._num_peers = connections
        if not self._is_far:
            self._connections[0].share_link(connections)

    def limit_unsent(self) -> None:
        """See `MessageSocket.limit_unsent`. With several connections, there always is a limit."""
        self._connections[0].limit_unsent()

    def send(self, *given: Sent) -> None:
        """Sends messages after what `send_now` has left; returns when the kernel has taken all."""
        with self._writing:
            self._send(given)

    def _send(self, given: Sequence[Sent]) -> None:
        buffers = [memoryview(one) for one in (self._left, *buffers_of(given)) if len(one)]
        unfinished, self._unfinished, self._left = self._unfinished, None, b""
        if unfinished is not None:
            unfinished.send()
        nbytes = sum(map(len, buffers))
        if not self._is_far and (nbytes >= 2 * MIN_PARALLEL_CHUNK_BYTES or len(self) == 1):
            self._send_near(buffers, nbytes)
            return
        is_large = nbytes > MIN_CHUNK_BYTES
        while buffers:
            connected, limit = self._choose(POLL_SECONDS, is_large)
            if connected is None:
                continue
            chunk = between(buffers, 0, limit)
            nbytes = sum(map(len, chunk))
            self._write(connected, chunk, nbytes)
            skip(buffers, nbytes)
            if is_large and len(self._turns) == 1:
                # A message of a single chunk finds its connection idle, and shows a limit only now.
                self._reconsider([self._measure(connected)])

    def _send_near(self, buffers: list[memoryview], nbytes: int) -> None:
        """Sends on a path so short that no window limits it, but possibly the CPU."""
        connections = self._turns[: max(1, nbytes // MIN_PARALLEL_CHUNK_BYTES)]
        if len(connections) > 1:
            ranges = equal_ranges(nbytes, len(connections))
            with self._helpers.batch(on_error=self.close) as start:
                for connected, (first, stop) in zip(connections, ranges, strict=True):
                    header = self._begin_chunk(connected, stop - first, is_followed=stop < nbytes)
                    start(functools.partial(connected.send, header, *between(buffers, first, stop)))
        elif nbytes:
            (connected,), began = connections, time.monotonic()
            if nbytes > MIN_CHUNK_BYTES:
                self._want(1)
            connected.send(self._begin_chunk(connected, nbytes), *buffers)
            is_divisible = nbytes >= 2 * MIN_PARALLEL_CHUNK_BYTES
            seconds = time.monotonic() - began
            if is_divisible and self._speed.is_fast(nbytes, seconds, connected.measure()):
                self._want(threads_per_stream(self._num_peers))

    def send_now(self, *given: Sent) -> bool:
        """Sends what the kernel takes at once; if that is not all (`False`), call `send` soon."""
        with self._writing:
            return self._send_now(given)

    def _send_now(self, given: Sequence[Sent]) -> bool:
        data = b"".join([self._left, *buffers_of(given)])
        try:
            is_behind, is_large = self._left or self._unfinished, len(data) > MIN_CHUNK_BYTES
            connected = None if is_behind else self._choose(0.0, is_large)[0]
            if connected is None:
                self._left = data
            elif data and not connected.send_now(self._begin_chunk(connected, len(data)) + data):
                self._unfinished = connected
        except BaseException:
            # The caller may ignore the error, but the stream must not continue with a gap.
            self.close()
            raise
        return not (self._left or self._unfinished)

    def end(self) -> None:
        """Tells the peer that nothing more is sent."""
        with self._writing:
            self._has_ended = True
        for connected in self._connections:
            connected.end()

    def _fill_pause(self) -> bool:
        """Sends a filler on each idle connection; returns whether the stream is still open."""
        if not self._writing.acquire(blocking=False):
            return True
        try:
            if self._has_ended or self.is_closed:
                return False
            idle = [one for one in self._turns if one not in (*self._used, self._unfinished)]
            self._used.clear()
            for connected in idle:
                state = connected.measure()
                if state.has_large_window and not state.unsent_bytes:
                    connected.send_now(FILLER)
                    self._used.add(connected)
            return True
        except OSError:
            self.close()
            return False
        finally:
            self._writing.release()

    def _measure(self, connected: MessageSocket) -> TcpState:
        state = connected.measure()
        if state.has_large_window:
            self._keeper.extend()
        return state

    def _choose(self, seconds: float, is_large: bool) -> tuple[MessageSocket | None, int]:
        """Returns the connection for the next chunk, if one is writable, and the chunk's size."""
        if len(self._turns) == 1:
            if is_large:
                self._reconsider([self._measure(self._turns[0])])
            return self._turns[0], MAX_CHUNK_BYTES
        # The receiver sends nothing, so a readable connection has ended.
        ready = self._poll(self._turns, select.POLLOUT | select.POLLIN, seconds)
        if any(happened != select.POLLOUT for happened in ready.values()):
            raise ConnectionResetError("one of the stream's connections has broken")
        if not ready:
            return None, 0
        states, draining = [], []
        for connected in self._turns:
            states.append(self._measure(connected))
            if nbytes := states[-1].chunk_bytes:
                if connected in ready:
                    return connected, nbytes
                draining.append(connected)
        if draining:
            self._poll(draining, select.POLLOUT, min(seconds, _DRAIN_SECONDS))
            return None, 0
        if len(states) >= self._wanted:
            self._reconsider(states)
        # All windows are full. A small chunk that waits makes the kernel enlarge its window.
        return next(iter(ready)), MIN_CHUNK_BYTES

    def _reconsider(self, states: list[TcpState]) -> None:
        self._want(wanted_connections(states, self._max_buffer_bytes, self._num_peers > 1))

    def _write(self, connected: MessageSocket, chunk: list[memoryview], nbytes: int) -> None:
        """Writes a chunk, and waits until it has left, unless the connections may be paced.

        Chunks that leave one after the other arrive in order, and form no backlog. But paced
        connections reach their total rate only together, so each gets a chunk without a wait.
        Some writes still wait, to measure whether that is necessary.
        """
        count, header = len(self._turns), self._begin_chunk(connected, nbytes)
        if not self._may_be_paced or nbytes <= MIN_CHUNK_BYTES:
            connected.send(header, *chunk)
        elif count > 1 and not self._first_probes and self._number % (count + 1):
            connected.limit_unsent(2 * _UNSENT_BYTES + nbytes)
            connected.send(header, *chunk)
            connected.limit_unsent(_UNSENT_BYTES)
        else:
            began, before = time.monotonic(), connected.measure()
            connected.send(header, *chunk)
            after, seconds = connected.measure(), time.monotonic() - began
            self._may_be_paced = not disproves_pacing(before, after, nbytes, seconds)
            if count > 1 and self._first_probes and nbytes >= _PROBE_BYTES:
                self._first_probes -= 1

    def _begin_chunk(
        self, connected: MessageSocket, nbytes: int, is_followed: bool = False
    ) -> bytes:
        """Records that a connection gets the next chunk, and returns that chunk's header."""
        # A receiver that is waiting notices new connections only after a chunk on an older one.
        if added := self._connections[len(self._turns) :]:
            self._turns += added
            for one in self._turns:
                one.limit_unsent(_UNSENT_BYTES)
            for one in () if self._is_far else added:
                one.share_link(self._num_peers)
        # The small rest of a message does not count as a turn.
        if nbytes >= MIN_CHUNK_BYTES:
            self._turns.remove(connected)
            self._turns.append(connected)
        self._used.add(connected)
        self._number += 1
        return HEADER.pack(self._number - 1, nbytes, self._wanted, is_followed)
