"""Asks the kernel which user owns the other end of a TCP connection on this machine.

Ports have no permissions: any account can connect to one, or listen on a free one. Without TLS,
these owners are all that tells a job's tasks from another account's.
"""

import contextlib
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

from tf_syncdist.cluster.ports import addresses_of, is_loopback

ROOT = 0

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Endpoint = tuple[str, int]

# From linux/netlink.h and linux/inet_diag.h: a request for one TCP socket, and the reply.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _REQUEST_FLAG = 4, 20, 1
_HEADER = struct.Struct("=IHH8x")
_SELECTION = struct.Struct("=BB2xI")
_SOCKET_ID = struct.Struct("!HH16s16s4xq")
_ALL_STATES, _NO_COOKIE = 0xFFFFFFFF, -1
# The remote port, the user ID and the inode.
_REPLY = struct.Struct("=22xH56xII")
_REPLY_BYTES = 4096
_REPLY_SECONDS = 5.0


class ForeignPortError(ConnectionRefusedError):
    """Another account listens on the port of a task."""


class _OpenSocket(NamedTuple):
    address: _Address
    port: int
    remote_port: int
    user: int


def owner_of_client(client: Endpoint, server: Endpoint) -> int | None:
    """Returns the user ID of a client; `None` if it is remote or has closed its socket.

    The client's host is an IP address. The server's host may also be a name or a wildcard.
    """
    address, port = _parse(client[0]), client[1]
    if not address.is_loopback:
        return None
    # This takes microseconds, and the list milliseconds. It needs the server's exact address, and
    # a kernel with socket diagnostics, which gVisor is not.
    with contextlib.suppress(OSError, ValueError):
        return _look_up(address, port, _parse(server[0]), server[1])
    users = {
        found.user
        for found in _open_sockets(port)
        if (found.address, found.remote_port) == (address, server[1])
    }
    return users.pop() if len(users) == 1 else None


def check_server(host: str, port: int) -> None:
    """Raises a `ForeignPortError` if a loopback port belongs to neither this user nor root.

    Call it after connecting, and before sending anything private. It covers the listener and all
    accepted connections, so the result also holds for a connection that gRPC has made.
    """
    if not is_loopback(host):
        return
    # gRPC may resolve a name such as localhost to more addresses than the system does.
    exact = [_parse(address) for address in addresses_of(host, socket.AI_NUMERICHOST)]
    for found in _open_sockets(port):
        is_reached = found.address in exact if exact else found.address.is_loopback
        if (is_reached or found.address.is_unspecified) and found.user not in (os.geteuid(), ROOT):
            raise ForeignPortError(
                f"Port {port} of {host} belongs to another account (user ID {found.user}). Give "
                "the job other ports. Tasks of different accounts need TLS; see docs/security.md."
            )


def _parse(text: str | bytes) -> _Address:
    address = ipaddress.ip_address(text)
    return getattr(address, "ipv4_mapped", None) or address


def _look_up(address: _Address, port: int, remote_address: _Address, remote_port: int) -> int:
    """Returns the owner of one open, connected socket, or raises an `OSError`."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    request = _SELECTION.pack(family, socket.IPPROTO_TCP, _ALL_STATES)
    request += _SOCKET_ID.pack(port, remote_port, address.packed, remote_address.packed, _NO_COOKIE)
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST_FLAG)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_REPLY_SECONDS)
        # The kernel then accepts no other process's message for this socket.
        kernel.connect((0, 0))
        kernel.send(header + request)
        reply = kernel.recv(_REPLY_BYTES)
    if _HEADER.unpack_from(reply)[1] == _SOCK_DIAG_BY_FAMILY:
        found_port, user, inode = _REPLY.unpack_from(reply)
        # Without a match, the kernel returns a listener on that port.
        if inode and socket.ntohs(found_port) == remote_port:
            return int(user)
    raise OSError("the kernel has no such open socket")


def _open_sockets(port: int) -> Iterator[_OpenSocket]:
    """Yields the TCP sockets with a local port, in this network namespace."""
    for table in ("tcp", "tcp6") if os.path.exists("/proc/self/net/tcp6") else ("tcp",):
        with open(f"/proc/self/net/{table}") as file:
            rows = [line.split() for line in file if f":{port:04X} " in line]
        for _, local, remote, _, _, _, _, user, _, inode, *_ in rows:
            found = _OpenSocket(*_endpoint(local), _endpoint(remote)[1], int(user))
            # A socket that no process holds has no inode, and may be listed as root's.
            if found.port == port and int(inode):
                yield found


def _endpoint(text: str) -> tuple[_Address, int]:
    """Parses "ADDRESS:PORT" in hexadecimal; the address has 32-bit words in the host's order."""
    digits, _, port = text.partition(":")
    words = (int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
    return _parse(b"".join(struct.pack("=I", word) for word in words)), int(port, 16)
