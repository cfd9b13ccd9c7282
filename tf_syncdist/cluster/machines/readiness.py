"""What keeps a job from running on its machines, and the commands that mend it. Pure."""

import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from tf_syncdist.cluster.machines.hosts import Host

# What ssh says where it could go on if it were allowed to ask.
_UNKNOWN, _DENIED = "Host key verification failed", "Permission denied"


class Obstacle(NamedTuple):
    """What is missing on a machine, and what to do about it."""

    host: str
    what: str
    mend: str


class Wanted(NamedTuple):
    """What the launcher has itself, in the words of `boot.look`, and where."""

    found: Mapping[str, Any]
    interpreter: str
    prefix: str
    """The interpreter's environment, if it is one of its own."""
    directory: str
    script: str
    copied: str = ""
    """The folder that is brought along, if any."""


def _ssh(host: Host, *command: str) -> str:
    return f"ssh {shlex.quote(host.destination)} {shlex.quote(shlex.join(command))}"


def _copy(host: Host, path: str, to: str = "") -> str:
    """Returns a command that puts a folder in the place of another machine's, or of none there."""
    folder, name = os.path.split(path)
    put = ("tar", "-C", os.path.dirname(to) or folder, "--recursive-unlink", "-x")
    return f"tar -C {shlex.quote(folder)} -c {shlex.quote(name)} | {_ssh(host, *put)}"


def would_ask(why: str) -> bool:
    """Returns whether ssh, by its last words, has failed for want of an answer from the user."""
    return _UNKNOWN in why or _DENIED in why


def without_connection(host: Host, why: str, status: int | None, wanted: Wanted) -> Obstacle:
    """Returns why there is no connection, given the last words and the exit status of ssh."""
    destination = shlex.quote(host.destination)
    if status in (126, 127):
        mend = _copy(host, wanted.prefix) if wanted.prefix else f"install it on {host.name}"
        return Obstacle(host.name, f"no Python at {wanted.interpreter}", mend)
    if _UNKNOWN in why:
        return Obstacle(host.name, "ssh does not know this machine yet", f"ssh {destination}")
    if _DENIED in why:
        what = "ssh needs a password or another key"
        return Obstacle(host.name, what, f"ssh-copy-id {destination}")
    why = why.removeprefix("ssh: ")
    return Obstacle(host.name, f"no connection by ssh: {why}", f"ssh -v {destination}")


def on_machine(host: Host, found: Mapping[str, Any], wanted: Wanted) -> list[Obstacle]:
    """Returns what is missing on a machine that can be reached, given what `boot.look` found."""
    obstacles = []
    own = wanted.found
    version = [text.split(".")[:2] for text in (found["python"], own["python"])]
    if version[0] != version[1]:
        what = f"Python {found['python']} at {wanted.interpreter}, here {own['python']}"
        obstacles.append((what, "install the same version on both"))
    if found["source"] != own["source"]:
        what = "another version of tf_syncdist" if found["source"] else "no tf_syncdist"
        obstacles.append((what, _copy(host, own["package"], found["package"])))
    if own["has_tensorflow"] and not found["has_tensorflow"]:
        install = _ssh(host, wanted.interpreter, "-m", "pip", "install", "tensorflow")
        obstacles.append(("no TensorFlow", install))
    if not wanted.copied:
        if not found["has_directory"]:
            obstacles.append((f"no directory {wanted.directory}", "add --copy"))
        elif found["script"] != own["script"]:
            what = "is another one there" if found["script"] else "is not there"
            obstacles.append((f"{wanted.script} {what}", "add --copy"))
    return [Obstacle(host.name, *obstacle) for obstacle in obstacles]


_ALLOW = {
    "ufw": "sudo ufw allow from {}",
    "firewall-cmd": "sudo firewall-cmd --zone=trusted --add-source={}",
    "iptables": "sudo iptables -I INPUT -s {} -j ACCEPT",
}


def unreached(host: Host, firewall: str, callers: Mapping[str, str], why: str) -> Obstacle:
    """Returns that other machines, given with their addresses, do not reach one.

    Args:
        host: The one.
        firewall: The program there that sets its firewall, if it has any of `boot.FIREWALLS`.
        callers: The others.
        why: What one of them has met with.
    """
    names = ", ".join(callers)
    if firewall:
        commands = " && ".join(_ALLOW[firewall].format(address) for address in callers.values())
        mend = f"ssh -t {shlex.quote(host.destination)} {shlex.quote(commands)}"
    else:
        mend = f"let {', '.join(callers.values())} through its firewall"
    return Obstacle(host.name, f"not reached by {names} ({why})", mend)


def table(obstacles: Sequence[Obstacle]) -> str:
    """Returns them as aligned text, in the order of the machines."""
    rows: Iterable[Sequence[str]] = [("machine", "what is missing", "what mends it"), *obstacles]
    widths = [max(len(row[column]) for row in rows) for column in range(2)]
    return "\n".join(
        f"{host.ljust(widths[0])}  {what.ljust(widths[1])}  {mend}" for host, what, mend in rows
    )
