"""Lists a host's network addresses, and tests whether hosts can reach each other's ports."""

import contextlib
import fcntl
import ipaddress
import socket
import struct
import threading
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path

from tf_syncdist.cluster.agent.protocol import ProbeTarget
from tf_syncdist.cluster.ports import ANY_HOST, listen

PROBE_SECONDS = 3.0
MAX_CONCURRENT_PROBES = 64

_BACKLOG = 1024

# From linux/sockios.h.
_SIOCGIFADDR, _SIOCGIFNETMASK = 0x8915, 0x891B


def network_interfaces() -> dict[str, list[str]]:
    """Returns each interface's addresses with their prefix lengths, IPv4 first."""
    interfaces: dict[str, list[str]] = {name: [] for _, name in socket.if_nameindex()}
    for name, addresses in interfaces.items():
        with contextlib.suppress(OSError):
            address, mask = _ipv4_setting(name, _SIOCGIFADDR), _ipv4_setting(name, _SIOCGIFNETMASK)
            addresses.append(ipaddress.ip_interface(f"{address}/{mask}").with_prefixlen)
    with contextlib.suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            digits, _, prefix, _, _, name = line.split()
            ipv6 = ipaddress.IPv6Address(bytes.fromhex(digits))
            interfaces.setdefault(name, []).append(f"{ipv6}/{int(prefix, 16)}")
    return interfaces


def _ipv4_setting(interface: str, request: int) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as handle:
        ifreq = fcntl.ioctl(handle, request, struct.pack("256s", interface.encode()))
    return socket.inet_ntoa(ifreq[20:24])


class ProbeServer:
    """Answers connections with a token, which proves to the caller that it reached this host.

    It listens on `task_port` and on an ephemeral port, like those that carry gradients.
    """

    def __init__(self, task_port: int, token: str) -> None:
        self._token = token.encode()
        self._listeners = [listen(ANY_HOST, port, _BACKLOG) for port in (task_port, 0)]
        self.ports: list[int] = [listener.getsockname()[1] for listener in self._listeners]
        for listener in self._listeners:
            threading.Thread(target=self._serve, args=(listener,), daemon=True).start()

    def close(self) -> None:
        """Frees the ports at once. May be called twice."""
        for listener in self._listeners:
            # This wakes the thread in `accept`.
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _serve(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.settimeout(PROBE_SECONDS)
            connection.sendall(self._token)
            # The caller closes first, so that this port does not enter TIME_WAIT.
            connection.recv(1)


def probe_all(targets: Sequence[ProbeTarget]) -> list[str]:
    """Returns for each target why it is unreachable, or "" if it is reachable."""
    with futures.ThreadPoolExecutor(MAX_CONCURRENT_PROBES) as pool:
        return list(pool.map(_probe, targets))


def _probe(target: ProbeTarget) -> str:
    expected = target.token.encode()
    try:
        with socket.create_connection((target.address, target.port), PROBE_SECONDS) as connection:
            with connection.makefile("rb") as stream:
                received = stream.read(len(expected))
    except TimeoutError:
        return "no answer"
    except OSError as error:
        return error.strerror or str(error)
    return "" if received == expected else "another host answers"
