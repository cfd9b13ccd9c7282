"""Network addresses, and free ports for the tasks of a job on this machine."""

import contextlib
import errno
import ipaddress
import os
import random
import socket
from collections.abc import Iterable, Iterator

ANY_HOST = "0.0.0.0"
"""Where to listen for other machines, by whatever name they know this one."""

HOST = "127.0.0.1"
"""By which the tasks of a job on this machine know each other."""

STATUS_PORT_VARIABLE = "TF_SYNCDIST_STATUS_PORT"

STATUS_PROXY_VARIABLE = "TF_SYNCDIST_STATUS_PROXY"
"""Set for tasks whose status page the launcher serves under a URL of its own."""

# Names that mean loopback on every machine.
_LOOPBACK_NAMES = ("localhost", "localhost.localdomain")

# Below those that outgoing connections use.
_PORTS = range(20_000, 30_000)

# Kubernetes sets NAME_PORT to such a text in every pod if there is a service called `name`.
_OF_A_SERVICE = ("tcp://", "udp://", "sctp://")


def addresses_of(host: str, flags: int = 0) -> list[str]:
    """Returns the IP addresses of a name; none if it cannot be resolved."""
    try:
        return [str(info[4][0]) for info in socket.getaddrinfo(host, None, flags=flags)]
    except OSError, UnicodeError:  # The latter for a name with an empty part, as in "a..b".
        return []


def is_loopback(host: str, flags: int = 0) -> bool:
    found = addresses_of(host, flags)
    return bool(found) and all(ipaddress.ip_address(a.split("%")[0]).is_loopback for a in found)


def address_towards(host: str) -> str:
    """Returns the address that this machine has for another one. Nothing is sent."""
    with contextlib.suppress(OSError):
        for family, kind, protocol, _, place in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with contextlib.suppress(OSError), socket.socket(family, kind, protocol) as probe:
                probe.connect(place)
                return str(probe.getsockname()[0]).partition("%")[0]
    return ""


def is_own(host: str) -> bool:
    """Returns whether a name or an address leads to this machine."""
    found = addresses_of(host)
    return bool(found) and (is_loopback(host) or address_towards(host) in found)


def host_of(address: str) -> str:
    """Returns the host of "host:port", without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")


def machine_of(address: str) -> str:
    """Returns what stands for the machine in "host:port", alike on every task.

    No name is looked up: on the machine itself it may lead elsewhere than on the others.
    """
    host = host_of(address).lower()
    is_local = host in _LOOPBACK_NAMES or host.endswith(".localhost")
    return "localhost" if is_local or is_loopback(host, socket.AI_NUMERICHOST) else host


def listening_host(address: str, cluster: Iterable[str], allowed: bool) -> str:
    """Returns where a task listens, so that all others of its cluster reach it.

    The name of a machine need not be one of its interfaces (that of a Kubernetes service is not).
    On the machine itself it may even lead to a loopback address: Debian and Ubuntu write
    `127.0.1.1 NAME` into /etc/hosts, while other machines find the real address.

    Args:
        allowed: Whether the task may listen beyond loopback: with TLS, or where the user says so.
            If not, and it has to, the answer is `ANY_HOST` all the same.
    """
    host = host_of(address)
    if machine_of(address) == "localhost":
        return host if is_loopback(host, socket.AI_NUMERICHOST) else HOST
    if not allowed and all(is_loopback(host_of(a)) for a in (address, *cluster)):
        # All tasks are on this machine, under its name.
        return host
    return ANY_HOST


def listen(host: str, port: int, backlog: int) -> socket.socket:
    """Returns a socket that listens at an address; at `ANY_HOST` for IPv6, too, as gRPC does."""
    is_any = host in (ANY_HOST, "::") and socket.has_dualstack_ipv6()
    host = "::" if is_any else host
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=is_any)


@contextlib.contextmanager
def reserve_ports(count: int, wanted_by_others: int = 0) -> Iterator[list[int]]:
    """Yields free ports that no other launcher on this machine picks meanwhile.

    A task needs seconds from its start until it listens. So each port is guarded by a UDP socket of
    the same number, which does not stand in the task's way, for as long as the job lives.
    """
    candidates = [port for port in _PORTS if port != wanted_by_others]
    reserved: list[int] = []
    with contextlib.ExitStack() as guards:
        # SystemRandom, so that launchers started at once do not try the same ports in one order.
        for port in random.SystemRandom().sample(candidates, len(candidates)):
            if len(reserved) == count:
                break
            guard = guards.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            try:
                guard.bind((HOST, port))
                with socket.socket() as probe:
                    probe.bind((ANY_HOST, port))
            except OSError:
                guard.close()
            else:
                reserved.append(port)
        if len(reserved) < count:
            raise OSError(
                errno.EADDRINUSE,
                f"Expected {count} free ports between {candidates[0]} and {candidates[-1]}. "
                f"Received: {len(reserved)} free ports. Stop other programs that use this range, "
                "or start fewer tasks.",
            )
        yield reserved


def port_of_page(given: int | None) -> int:
    """Returns the port at which a service shows its job; 0 for none.

    Args:
        given: What a flag or an argument says; `None` leaves it to the environment.
    """
    text = os.environ.get(STATUS_PORT_VARIABLE, "") if given is None else str(given)
    if not text.strip() or text.startswith(_OF_A_SERVICE):
        return 0
    if text.strip().isdecimal() and int(text) <= 65535:
        return int(text)
    name = f"{STATUS_PORT_VARIABLE}=" if given is None else "status_port="
    raise ValueError(
        "The status page's port must be from 1 to 65535, or 0 to disable the page. Received: "
        f"{name}{text}."
    )


def check_free(port: int) -> None:
    """Raises a `ValueError` if a port cannot be had, before anything is started that needs it."""
    try:
        listen(ANY_HOST, port, 1).close()
    except OSError as e:
        raise ValueError(
            f"The status page needs a free port. Received: status_port={port}, which is "
            f"unavailable ({e.strerror}). Choose another port, or stop the process that uses it."
        ) from e
