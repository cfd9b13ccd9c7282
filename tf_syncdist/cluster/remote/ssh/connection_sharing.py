"""Keeps an ssh command off the shared connections of `ControlMaster`, which may have stalled.

ssh passes no `-o` option on to the ssh that it starts for a jump host. So this module asks `ssh -G`
for the route, and restates each hop as a `ProxyCommand` with those options. A replacement for the
configuration file would miss `ProxyCommand ssh ...`, and override the `-F` of a wrapper script.
"""

import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence

_UNSHARED = ("-o", "ControlPath=none", "-o", "BatchMode=yes")
# Ends the recursion if the configuration has a loop.
_MAX_HOPS = 8
# `ssh -G` connects to no host, but may look up names and run the commands of `Match exec`.
_QUERY_SECONDS = 2.0

_SSH_PROGRAM = re.compile(r"(\S*/)?ssh(?=\s)")
_HOP = re.compile(r"(?:(?P<user>.*)@)?\[?(?P<host>(?<=\[).*(?=\])|[^:]*)\]?(?::(?P<port>\d+))?")
_SETTING_OF_TOKEN = {"%h": "hostname", "%n": "host", "%p": "port", "%r": "user"}


def without_sharing(command: Sequence[str]) -> list[str]:
    """Returns an ssh command that opens new connections to its host and to all jump hosts."""
    return [command[0], *_options(command, _MAX_HOPS), *command[1:]]


def _options(command: Sequence[str], max_hops: int) -> list[str]:
    settings = _settings(command) if max_hops else {}
    proxy = settings.get("proxycommand") or _jump_command(settings.get("proxyjump", ""))
    program = _SSH_PROGRAM.match(proxy)
    if program is None:
        return list(_UNSHARED)
    try:
        words = [_expand(word, settings) for word in shlex.split(proxy)]
    except ValueError:
        return list(_UNSHARED)
    # ssh rejects -J together with a ProxyCommand, and passes -F on only to its own jump command.
    has_own_route = any(word.startswith(("-J", "-F")) for word in words)
    options = shlex.join(_options(words, 0 if has_own_route else max_hops - 1)).replace("%", "%%")
    return [*_UNSHARED, "-o", f"ProxyCommand={program[0]} {options}{proxy[program.end() :]}"]


def _settings(command: Sequence[str]) -> dict[str, str]:
    """Returns the configuration that applies to a command; nothing if ssh does not print it."""
    try:
        output = subprocess.check_output(
            [command[0], "-G", *command[1:]],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            errors="surrogateescape",
            timeout=_QUERY_SECONDS,
        )
    except OSError, subprocess.SubprocessError:
        return {}
    return dict(line.split(" ", 1) for line in output.splitlines() if " " in line)


def _jump_command(hops: str) -> str:
    """Returns the `ProxyCommand` that is equivalent to a value of `ProxyJump`, or ""."""
    earlier, _, last = hops.rpartition(",")
    hop = _HOP.fullmatch(last)
    if not last or hop is None:
        return ""
    words = ["ssh", "-W", "[%h]:%p"]
    for name, value in (("User", hop["user"]), ("Port", hop["port"]), ("ProxyJump", earlier)):
        if value:
            words += ["-o", f"{name}={value}"]
    return shlex.join([*words, "--", hop["host"]])


def _expand(word: str, settings: Mapping[str, str]) -> str:
    """Replaces the tokens that ssh expands in a `ProxyCommand`."""
    values = {token: settings.get(name, "") for token, name in _SETTING_OF_TOKEN.items()}
    return re.sub("%.", lambda token: values.get(token[0], token[0][1]), word)
