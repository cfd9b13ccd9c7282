"""Sockets that the kernel attributes to another account. Only root can create them."""

import contextlib
import os
import socket
import threading

import pytest

OTHER_USER = 61234

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a second user ID")


def give_away(own: socket.socket, user: int = OTHER_USER) -> socket.socket:
    os.fchown(own.fileno(), user, -1)
    return own


class PortForwarder(contextlib.AbstractContextManager):
    """Forwards a port to `target`; `listener` and `client` are the users of its two sides.

    Attributes:
        received: All bytes that its clients have sent.
    """

    def __init__(
        self, target: str, listener: int = 0, client: int = 0, host: str = "127.0.0.1"
    ) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = give_away(socket.create_server((host, 0), family=family), listener)
        self._sockets = [self._listener]
        self.port = self._listener.getsockname()[1]
        self.address = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        self.received = bytearray()
        target_port = int(target.rpartition(":")[2])
        threading.Thread(
            target=self._accept, args=(target_port, listener, client), daemon=True
        ).start()

    def __exit__(self, *_: object) -> None:
        for one in self._sockets:
            with one, contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def _accept(self, target_port: int, listener: int, client: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = give_away(self._listener.accept()[0], listener)
                far = give_away(socket.socket(), client)
                self._sockets += [near, far]
                far.connect(("127.0.0.1", target_port))
                for arguments in ((near, far, self.received), (far, near, bytearray())):
                    threading.Thread(target=_copy, args=arguments, daemon=True).start()


def _copy(source: socket.socket, sink: socket.socket, record: bytearray) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(2**16):
            record += data
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
