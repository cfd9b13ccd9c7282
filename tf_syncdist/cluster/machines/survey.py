"""Looks at all machines of a job at once, before anything is started there."""

import contextlib
import itertools
import os
import termios
from collections.abc import Iterator, Sequence
from concurrent import futures

from tf_syncdist.cluster.machines import copies, readiness
from tf_syncdist.cluster.machines.machine import Machine
from tf_syncdist.cluster.machines.readiness import Obstacle, Wanted
from tf_syncdist.cluster.ports import HOST, address_towards, is_loopback

_CONNECT_SECONDS = 30.0
# `nvidia-smi` may take its time.
_ANSWER_SECONDS = 40.0
# So long sshd waits for a login, by default.
_QUESTION_SECONDS = 120.0


def look_at(machines: Sequence[Machine], wanted: Wanted) -> list[Obstacle]:
    """Returns what is missing on any of them; they are prepared for the job if nothing is.

    Raises:
        LostError: If one is lost meanwhile.
        futures.TimeoutError: If one does not answer any more.
    """
    obstacles = list(itertools.chain(*_each(machines, wanted)))
    if wanted.copied:
        others = [machine for machine in _without(obstacles, machines) if not machine.here]
        obstacles += _copy(others, wanted.copied)
    ready = _without(obstacles, machines)
    calls = [machine.channel.ask("prepare", **machine.request) for machine in ready]
    for machine, call in zip(ready, calls, strict=True):
        machine.prepared = call.result(_ANSWER_SECONDS)
        if "objection" in machine.prepared:
            obstacles.append(Obstacle(machine.host.name, machine.prepared["objection"], ""))
    ready = _without(obstacles, ready)
    _set_addresses(ready)
    return obstacles + list(_between(ready))


def _without(obstacles: Sequence[Obstacle], machines: Sequence[Machine]) -> list[Machine]:
    """Returns the machines on which nothing is missing."""
    names = {obstacle.host for obstacle in obstacles}
    return [machine for machine in machines if machine.host.name not in names]


def _each(machines: Sequence[Machine], wanted: Wanted) -> Iterator[list[Obstacle]]:
    futures.wait([machine.channel.found for machine in machines], _CONNECT_SECONDS)
    for machine in machines:
        why = _why_not(machine, 0.0)
        if readiness.would_ask(why) and _can_ask():
            # One after the other, or their questions would come at once.
            why = _ask(machine)
        if why:
            yield [readiness.without_connection(machine.host, why, machine.channel.status, wanted)]
        else:
            yield readiness.on_machine(machine.host, machine.channel.found.result(0), wanted)


def _ask(machine: Machine) -> str:
    """Connects anew while ssh may ask the user; returns why there is no connection, or nothing."""
    machine.close()
    with open("/dev/tty", "rb", buffering=0) as terminal:
        settings = termios.tcgetattr(terminal)
        machine.open(has_terminal=True)
        try:
            return _why_not(machine, _QUESTION_SECONDS)
        finally:
            if not machine.channel.found.done():
                # An ssh that is ended while it asks for a password leaves the echo off.
                machine.close()
                termios.tcsetattr(terminal, termios.TCSANOW, settings)


def _why_not(machine: Machine, seconds: float) -> str:
    """Waits for a connection, and returns why there is none, or nothing."""
    try:
        return str(machine.channel.found.exception(seconds) or "")
    except futures.TimeoutError:
        return "no answer"


def _copy(machines: Sequence[Machine], folder: str) -> list[Obstacle]:
    """Brings a folder to all machines at the same time."""
    listed = list(copies.entries(folder))
    pool = futures.ThreadPoolExecutor(max(1, len(machines)))
    objections = pool.map(lambda m: copies.send(m.channel, folder, listed), machines)
    # After Ctrl-C or an error, nobody waits for the copies: they end with their connections.
    pool.shutdown(wait=False)
    return [
        Obstacle(machine.host.name, objection, f"make room for {folder} there")
        for machine, objection in zip(machines, objections, strict=True)
        if objection
    ]


def _can_ask() -> bool:
    """Returns whether ssh can ask the user something, which it cannot from the background."""
    with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _set_addresses(machines: Sequence[Machine]) -> None:
    """Finds out by which IP address the others know each machine."""
    for machine in machines:
        if not machine.here:
            machine.address = machine.prepared["address"]
    other = next((machine.address for machine in machines if not machine.here), "")
    for machine in machines:
        if machine.here:
            is_told = machine.host.name[:1].isdigit() or ":" in machine.host.name
            is_told = is_told and not is_loopback(machine.host.name)
            machine.address = machine.host.name if is_told else address_towards(other) or HOST


def _between(machines: Sequence[Machine]) -> Iterator[Obstacle]:
    """Lets each machine try the ports of all others."""
    doors = [
        (machine.address, port, machine.request["secret"])
        for machine in machines
        for port in machine.prepared["doors"]
    ]
    calls = [machine.channel.ask("try_doors", doors=doors) for machine in machines]
    closed = [call.result(_ANSWER_SECONDS)["closed"] for call in calls]
    for number, machine in enumerate(machines):
        # That of a task, and one that the system has picked.
        first, second = 2 * number, 2 * number + 1
        others = [caller for caller in range(len(machines)) if caller != number]
        for door, has_to in ((first, True), (second, False)):
            callers = [caller for caller in others if closed[caller][door]]
            if not callers:
                continue
            why = f"port {doors[door][1]}: {closed[callers[0]][door]}"
            names = {machines[c].host.name: machines[c].address for c in callers}
            firewall = machine.channel.found.result(0)["firewall"]
            obstacle = readiness.unreached(machine.host, firewall, names, why)
            if has_to:
                yield obstacle
                break
            machine.prepared["lines"].append(
                f"{obstacle.what}, so values travel over gRPC, which is slower; {obstacle.mend}"
            )
