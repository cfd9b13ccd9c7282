"""Chooses for each host an IP address that all hosts can reach.

The address at which ssh arrived is tried first. It is of no use behind a tunnel or NAT, so the
name that the user gave and the host's other interfaces are tried next.
"""

import contextlib
import ipaddress
import math
from collections.abc import Iterable, Mapping, Sequence

from tf_syncdist.cluster.agent import probes, protocol
from tf_syncdist.cluster.ports import HOST, address_towards, addresses_of
from tf_syncdist.cluster.remote.failed_checks import FailedCheck, abbreviate, firewall_fix
from tf_syncdist.cluster.remote.remote_host import RemoteHost

_REPLY_SECONDS = 30.0

# Why each host failed to reach one port; empty if all hosts reached it.
_Errors = dict[RemoteHost, str]
_Endpoint = tuple[RemoteHost, str, int]


def choose_addresses(
    hosts: Sequence[RemoteHost], running: Sequence[RemoteHost], interfaces: Sequence[str]
) -> list[FailedCheck]:
    """Sets `address` on each of `hosts`, and returns a failed check for each that has none.

    Args:
        hosts: Prepared hosts that have not started tasks yet.
        running: Hosts that are already in the job, and must reach the new ones as well.
        interfaces: The value of `--network_interface`.
    """
    callers = [*running, *hosts]
    candidates = {host: _candidates(host, callers, interfaces) for host in hosts}
    checks = [_no_candidate(host, interfaces) for host in hosts if not candidates[host]]
    candidates = {host: found for host, found in candidates.items() if found}
    errors = _probe(callers, {host: found[:1] for host, found in candidates.items()})

    def task_port_errors(host: RemoteHost, address: str) -> _Errors:
        return errors[host, address, host.prepared.probe_ports[0]]

    fallbacks = {
        host: found[1:] for host, found in candidates.items() if task_port_errors(host, found[0])
    }
    errors |= _probe(callers, fallbacks)
    for host, found in candidates.items():
        tried = [found[0], *fallbacks.get(host, ())]
        failures = {address: task_port_errors(host, address) for address in tried}
        host.address = next((address for address in tried if not failures[address]), "")
        if not host.address:
            checks.append(_unreachable(host, failures))
        elif blocked := errors[host, host.address, host.prepared.probe_ports[1]]:
            host.notes.append(_ephemeral_ports_note(host, blocked))
    return checks


def interface_of(host: RemoteHost) -> str:
    """Returns the name of the interface that has the host's address, or "" behind NAT."""
    for name, addresses in host.prepared.interfaces.items():
        if host.address in (address.partition("/")[0] for address in addresses):
            return name
    return ""


def _candidates(
    host: RemoteHost, all_hosts: Sequence[RemoteHost], interfaces: Sequence[str]
) -> list[str]:
    own = host.prepared.interfaces
    is_alone = len(all_hosts) == 1
    if interfaces:
        return _usable((address for name in interfaces for address in own.get(name, ())), is_alone)
    if host.is_local:
        others = (other.prepared.ssh_address for other in all_hosts if not other.is_local)
        preferred = [host.spec.hostname, *map(address_towards, _usable(others)[:1])]
    else:
        preferred = [host.prepared.ssh_address]
    if is_alone:
        return [*_usable(preferred), HOST]
    connected_to = host.channel.login.server_address if host.channel.login else ""
    everything = (address for addresses in own.values() for address in addresses)
    return _usable([*preferred, connected_to, *addresses_of(host.spec.hostname), *everything])


def _usable(texts: Iterable[str], allow_loopback: bool = False) -> list[str]:
    """Returns the distinct IPs in `texts`, without link-local IPv6 and (by default) loopback.

    Those addresses do not mean the same on every host.
    """
    usable = []
    for text in texts:
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(text.partition("/")[0].partition("%")[0])
            # A link-local IPv6 address needs a zone, which differs from host to host.
            needs_zone = address.version == 6 and address.is_link_local
            if not needs_zone and (allow_loopback or not address.is_loopback):
                usable.append(str(address))
    return list(dict.fromkeys(usable))


def _probe(
    callers: Sequence[RemoteHost], addresses: Mapping[RemoteHost, Sequence[str]]
) -> dict[_Endpoint, _Errors]:
    """Has every caller connect to the probe ports at the given addresses of each host."""
    endpoints = [
        (host, address, port)
        for host, own in addresses.items()
        for address in own
        for port in host.prepared.probe_ports
    ]
    request = protocol.ProbePorts(
        [protocol.ProbeTarget(address, port, host.probe_token) for host, address, port in endpoints]
    )
    batches = math.ceil(len(endpoints) / probes.MAX_CONCURRENT_PROBES)
    seconds = _REPLY_SECONDS + batches * 2 * probes.PROBE_SECONDS
    replies = {caller: caller.channel.call(request) for caller in callers}
    errors: dict[_Endpoint, _Errors] = {endpoint: {} for endpoint in endpoints}
    for caller, reply in replies.items():
        for endpoint, error in zip(endpoints, caller.wait_for(reply, seconds), strict=True):
            if error:
                errors[endpoint][caller] = error
    return errors


def _no_candidate(host: RemoteHost, interfaces: Sequence[str]) -> FailedCheck:
    usable = [name for name, addresses in host.prepared.interfaces.items() if _usable(addresses)]
    if interfaces and usable:
        problem = f"no interface named {' or '.join(interfaces)} has a usable address"
        return FailedCheck(host.name, problem, f"use --network_interface={' or '.join(usable)}")
    problem = "it has only loopback and link-local IPv6 addresses, which tasks cannot use"
    return FailedCheck(host.name, problem, "give it an address on a network of the other hosts")


def _unreachable(host: RemoteHost, failures: Mapping[str, _Errors]) -> FailedCheck:
    port = host.prepared.probe_ports[0]
    for address, errors in failures.items():
        sources = [_address_in_subnet_of(address, caller) for caller in errors]
        # Within one subnet there is no routing that could be wrong.
        if all(sources) and "another host answers" not in errors.values():
            problem = f"port {port} at {address} is {_describe(errors)}"
            fix = firewall_fix(host.spec, host.facts["firewall"], sources)
            return FailedCheck(host.name, problem, fix)
    attempts = "; ".join(
        f"{address} is {_describe(errors)}" for address, errors in failures.items()
    )
    return FailedCheck(
        host.name,
        f"it has no address that all hosts can reach on port {port}: {attempts}",
        "the hosts seem to be on different networks or behind NAT; connect them, for example by a "
        "VPN, and name its interface with --network_interface. If the networks are routed, open "
        "ports 20000 to 29999 between them",
    )


def _ephemeral_ports_note(host: RemoteHost, errors: _Errors) -> str:
    sources = [_address_in_subnet_of(host.address, c) or c.address or c.name for c in errors]
    return (
        f"warning: port {host.prepared.probe_ports[1]} is {_describe(errors)}, so gradients are "
        f"sent over gRPC, which is slower; fix: "
        f"{firewall_fix(host.spec, host.facts['firewall'], sources)}"
    )


def _describe(errors: _Errors) -> str:
    names = abbreviate([caller.name for caller in errors])
    return f"unreachable from {names} ({next(iter(errors.values()))})"


def _address_in_subnet_of(address: str, host: RemoteHost) -> str:
    """Returns the host's own address in the subnet of `address`, or "" if it has none."""
    for addresses in host.prepared.interfaces.values():
        for interface in map(ipaddress.ip_interface, addresses):
            if ipaddress.ip_address(address) in interface.network:
                return str(interface.ip)
    return ""
