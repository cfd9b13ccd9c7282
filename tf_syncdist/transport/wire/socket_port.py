"""The port at which calls go on that gRPC has let in, on plain sockets."""

import contextlib
import errno
import functools
import hmac
import os
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable

from tf_syncdist.cluster.ports import listen
from tf_syncdist.cluster.socket_owners import owner_of_client
from tf_syncdist.transport.wire.call_guard import OTHER_ACCOUNT, Refusals
from tf_syncdist.transport.wire.message_socket import (
    DIRECTIONS,
    FURTHER_DIRECTIONS,
    KEY_BYTES,
    MessageSocket,
)
from tf_syncdist.transport.wire.tls_socket import TlsSocket

_GREETING_BYTES = KEY_BYTES + 1

# A connection that has not shown its key by then is closed; so many may be in that state.
_GREETING_SECONDS = 10.0
_MOST_GREETINGS = 64

# What the system says when this side has closed the port.
_CLOSED = (errno.EBADF, errno.EINVAL)
_PAUSE_SECONDS = 0.1

STRANGER = "connection without the key of a stream"

OnSockets = Callable[..., None]


class SocketPort:
    """Listens for the sockets of calls.

    Each call has a key of its own, which gRPC has told its worker. It lets in one socket for each
    direction, once, and while a striped stream lasts, its further connections. With
    `only_owner`, it closes the connections of other users at once.

    Raises:
        OSError: If the address cannot be had.
    """

    def __init__(
        self,
        host: str,
        tls: ssl.SSLContext | None,
        refusals: Refusals,
        port: int = 0,
        only_owner: bool = False,
    ) -> None:
        self._only_owner = only_owner
        self._listener = listen(host, port, _MOST_GREETINGS)
        self.port: int = self._listener.getsockname()[1]
        self._tls = tls
        self._refusals = refusals
        self._lock = threading.Lock()
        # By key, who is told when all sockets have come, and those that have, by direction.
        self._expected: dict[bytes, tuple[OnSockets, dict[bytes, MessageSocket]]] = {}
        # Nobody else is let in, unless `serve` is called.
        self._served: dict[bytes, Callable[[MessageSocket], None]] = {}
        self._greetings = threading.Semaphore(_MOST_GREETINGS)
        threading.Thread(target=self._accept, name="tf_syncdist_sockets", daemon=True).start()

    def expect(self, on_sockets: OnSockets) -> bytes:
        """Returns a key with which a call may go on here.

        `on_sockets` is called once, on another thread, with a socket for each of `DIRECTIONS`.
        """
        key = secrets.token_bytes(KEY_BYTES)
        with self._lock:
            self._expected[key] = on_sockets, {}
        return key

    def serve(self, greeting: bytes, on_socket: Callable[[MessageSocket], None]) -> None:
        """Lets in all who begin with a greeting, which is as long as a key with a direction.

        `on_socket` is called with each socket, on a thread of its own.
        """
        with self._lock:
            self._served[greeting] = on_socket

    def forget(self, key: bytes) -> None:
        """Lets nobody in with a key any more."""
        with self._lock:
            _, come = self._expected.pop(key, (None, {}))
            for direction in FURTHER_DIRECTIONS:
                self._served.pop(key + direction, None)
        for one in come.values():
            one.close()

    def close(self) -> None:
        """Stops listening. May be called twice."""
        # Closing alone would not wake the thread that accepts.
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for key in list(self._expected):
            self.forget(key)

    def _accept(self) -> None:
        while True:
            try:
                connected, address = self._listener.accept()
            except OSError as e:
                if e.errno in _CLOSED:
                    return
                # Too many files are open, say. Who wants to come waits meanwhile.
                time.sleep(_PAUSE_SECONDS)
                continue
            if self._only_owner and not _is_own(connected):
                connected.close()
                self._refusals.add(OTHER_ACCOUNT, f"Client: {address[0]}.")
                continue
            if not self._greetings.acquire(blocking=False):
                self._refuse(
                    connected, f"too many concurrent handshakes, the last one from {address[0]}"
                )
                continue
            greet = functools.partial(self._greet, connected, address[0])
            try:
                threading.Thread(target=greet, name="tf_syncdist_greet", daemon=True).start()
            except RuntimeError:
                # Python starts no more threads while it ends, but a worker that is done still
                # shows its model then.
                greet()

    def _greet(self, plain: socket.socket, peer: str) -> None:
        served: MessageSocket | None = None
        give_up_at = time.monotonic() + _GREETING_SECONDS
        connected: socket.socket | TlsSocket = plain
        try:
            plain.settimeout(_GREETING_SECONDS)
            if self._tls is not None:
                connected = TlsSocket(plain, self._tls)
            greeting = bytearray(_GREETING_BYTES)
            left = memoryview(greeting)
            while left and (count := connected.recvmsg_into([left])[0]):
                left = left[count:]
                # However few bytes come at a time.
                connected.settimeout(max(0.001, give_up_at - time.monotonic()))
            with self._lock:
                found = [
                    on for key, on in self._served.items() if hmac.compare_digest(greeting, key)
                ]
            if found:
                served = MessageSocket(connected, sends_stream=greeting[KEY_BYTES:] == b"D")
            elif not self._let_in(connected, bytes(greeting)):
                self._refuse(connected, f"a wrong or used key from {peer}")
        except OSError as e:
            self._refuse(connected, f"{type(e).__name__} from {peer}")
        finally:
            self._greetings.release()
        if served is not None:
            found[0](served)

    def _let_in(self, connected: socket.socket | TlsSocket, greeting: bytes) -> bool:
        shown, direction = greeting[:KEY_BYTES], greeting[KEY_BYTES:]
        with self._lock:
            # All keys are looked at, so the time tells nothing of how much of one was right.
            keys = [key for key in self._expected if hmac.compare_digest(key, shown)]
            if not keys or direction not in DIRECTIONS:
                return False
            on_sockets, come = self._expected[keys[0]]
            if direction in come:
                return False
            come[direction] = MessageSocket(connected, sends_stream=direction == b"d")
            if len(come) < len(DIRECTIONS):
                return True
            del self._expected[keys[0]]
        on_sockets(*(come[one] for one in DIRECTIONS))
        return True

    def _refuse(self, connected: socket.socket | TlsSocket, why: str) -> None:
        connected.close()
        self._refusals.add(
            STRANGER,
            "A data connection must present the key that the worker obtained over gRPC. "
            f"Received: {why}.",
        )


def _is_own(connected: socket.socket) -> bool:
    try:
        ends = connected.getpeername()[:2], connected.getsockname()[:2]
        return owner_of_client(*ends) == os.geteuid()
    except OSError:
        # The client has gone, or too many files are open.
        return False
