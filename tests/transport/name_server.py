"""A name server of the tests' own, which gRPC asks as it asks any other."""

import contextlib
import json
import socket
import struct
import sys
import threading
from collections.abc import Sequence

_ADDRESS, _INTERNET = 1, 1
_ANSWER, _NO_SUCH_NAME = 0x8580, 3


class NameServer:
    """Says where hosts are; `addresses` may be changed at any time.

    Args:
        addresses: By names, an IP address or several.
        where: Where it listens.
    """

    def __init__(
        self, addresses: dict[str, str | Sequence[str]], where: tuple[str, int] = ("127.0.0.1", 0)
    ) -> None:
        self.addresses = addresses
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(where)
        self._thread = threading.Thread(target=self._serve, name="names", daemon=True)
        self._thread.start()

    def __enter__(self) -> NameServer:
        return self

    def __exit__(self, *_: object) -> None:
        # An empty question ends it.
        self._socket.sendto(b"", self._socket.getsockname())
        self._thread.join(20)
        self._socket.close()

    def target(self, host: str, port: int) -> str:
        """Returns what gRPC is to be told to look for a host here."""
        return f"dns://127.0.0.1:{self._socket.getsockname()[1]}/{host}:{port}"

    def _serve(self) -> None:
        while True:
            question, client = self._socket.recvfrom(512)
            if not question:
                return
            with contextlib.suppress(OSError):
                self._socket.sendto(self._answer(question), client)

    def _answer(self, question: bytes) -> bytes:
        """Returns the answer to one question (RFC 1035)."""
        labels, end = [], 12
        while length := question[end]:
            labels.append(question[end + 1 : end + 1 + length].decode())
            end += 1 + length
        (kind,) = struct.unpack_from("!H", question, end + 1)
        found = self.addresses.get(".".join(labels).lower(), ())
        addresses = [found] if isinstance(found, str) else found
        # The name is that of the question, and nobody may remember the answer.
        head = struct.pack("!HHHIH", 0xC00C, _ADDRESS, _INTERNET, 0, 4)
        records = [head + socket.inet_aton(a) for a in addresses if kind == _ADDRESS]
        flags = _ANSWER | (0 if addresses else _NO_SUCH_NAME)
        counts = struct.pack("!HHHHH", flags, 1, len(records), 0, 0)
        return question[:2] + counts + question[12 : end + 5] + b"".join(records)


if __name__ == "__main__":
    # `python name_server.py 198.18.0.5 '{"name": ["198.18.0.1", "198.18.0.2"]}'`
    with NameServer(json.loads(sys.argv[2]), (sys.argv[1], 53)):
        threading.Event().wait()
