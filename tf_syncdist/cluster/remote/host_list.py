"""Parses `--hosts` and host files, in the syntax of Open MPI, Horovod, Slurm and ssh."""

import ipaddress
import math
import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.roles import expand_node_list

MAX_WORKERS = 1000
_MAX_FILE_LENGTH = 1 << 20
_MAX_ENTRY_LENGTH = 10_000
_SSH_PORT = 22

# No top-level domain is spelled like these, so such a name means a file.
_FILE_SUFFIXES = (".txt", ".cfg", ".conf", ".ini", ".csv", ".yaml", ".yml")

# The patterns exclude whatever a shell or ssh would interpret, because ssh may insert a
# destination into a command of the user's configuration.
_USER = r"[\w.+\\~][\w.+\\~@-]*@"
_NAME = r"\w[\w.-]*"
_RANGES = r"\[\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*\]"
_IPV6 = r"[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*(?:%[\w.-]+)?"
_COUNT = r"(?::(?P<count>\d{1,9}))?"
_URI_FORM = re.compile(rf"(?P<uri>ssh://(?:{_USER})?(?:{_NAME}|\[{_IPV6}\])(?::\d+)?)/?{_COUNT}")
_NAME_FORM = re.compile(rf"(?P<user>{_USER})?(?P<name>\w(?:[\w.-]|{_RANGES})*){_COUNT}")
_IPV6_FORMS = (
    re.compile(rf"(?P<user>{_USER})?\[(?P<name>{_IPV6})\]{_COUNT}"),
    re.compile(rf"(?P<user>{_USER})?(?P<name>{_IPV6})(?P<count>)"),
)
_OPTION = re.compile(r"(slots|max[_-]slots)=(\d{1,9})", re.IGNORECASE)
_HEADER = re.compile(r"(host|node|machine|server|ip)?[_-]?(name|address)?s?", re.IGNORECASE)


class HostSpec(NamedTuple):
    """An ssh destination, such as `10.0.0.1` or `me@gpu-1`, and its numbers of tasks."""

    destination: str
    workers: int
    ps_tasks: int = 0

    @property
    def name(self) -> str:
        """The destination without the user name. An `ssh://` URI keeps its port."""
        return self.destination.removeprefix("ssh://").rpartition("@")[2]

    @property
    def hostname(self) -> str:
        """The name or address alone."""
        if self.destination.startswith("ssh://"):
            return re.sub(r":\d+$", "", self.name).strip("[]")
        return self.name


class HostList(NamedTuple):
    """The hosts in the order given, and warnings about entries that look like mistakes."""

    hosts: list[HostSpec]
    warnings: list[str]


class _Location(NamedTuple):
    """For messages: where an entry stands, and what its number counts."""

    name: str
    unit: str


def parse_hosts(text: str, flag: str = "--hosts", unit: str = "workers") -> HostList:
    """Parses the value of `--hosts`: a list such as `a,b:2,node[01-04]`, or a file's path.

    Messages name `flag`, and call the tasks of a host `unit`.

    Raises:
        LaunchError: If the list is invalid or the file cannot be read.
    """
    has_directory = "/" in text and "ssh://" not in text
    if has_directory or text.lower().endswith(_FILE_SUFFIXES) or os.path.isfile(text):
        return parse_hostfile(text, unit)
    return _parse([(_Location(flag, unit), line) for line in text.splitlines()], flag)


def parse_hostfile(path: str, unit: str = "workers") -> HostList:
    """Parses a file with lines such as `a`, `b:2` or `c slots=4`; `#` starts a comment.

    Raises:
        LaunchError: If the file is invalid or cannot be read.
    """
    lines = _read_text(path).split("\n")
    if path.lower().endswith(".csv"):
        _check_single_column(lines, path)
    numbered = enumerate((line.partition("#")[0] for line in lines), start=1)
    return _parse([(_Location(f"{path}, line {n}", unit), line) for n, line in numbered], path)


def _check_single_column(lines: list[str], path: str) -> None:
    """Rejects a table whose header or further columns would be read as hosts."""
    cells = (list(_split_entries(line.partition("#")[0])) for line in lines)
    rows = [row for row in cells if row]
    if len(rows) > 1 and (max(map(len, rows)) > 1 or _HEADER.fullmatch(rows[0][0])):
        raise LaunchError(
            f"A CSV file of hosts must have one column and no header. Received: {path}, which "
            f"starts with {','.join(rows[0])[:200]!r}. Write one host per line, such as gpu-1:4."
        )


def _read_text(path: str) -> str:
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as file:
            text = file.read(_MAX_FILE_LENGTH + 1)
    except UnicodeDecodeError as error:
        raise _not_utf8(path, f"the invalid byte {error.object[error.start]:#04x}") from None
    except OSError as error:
        raise LaunchError(
            f"The host file cannot be read ({error.strerror}). Received: {path}. Check the path; "
            f"relative paths start in {os.getcwd()}."
        ) from None
    if len(text) > _MAX_FILE_LENGTH:
        raise LaunchError(
            f"A host file must not exceed 1 MiB. Received: {path}, which is larger. Check the path."
        )
    if "\0" in text:
        # Without a byte-order mark, ASCII text in UTF-16 is valid UTF-8.
        raise _not_utf8(path, "NUL characters")
    return text


def _not_utf8(path: str, found: str) -> LaunchError:
    return LaunchError(
        f"A host file must be UTF-8 text. Received: {path}, which contains {found}. It may be in "
        "UTF-16 or a Windows code page; save it as UTF-8."
    )


def _parse(lines: list[tuple[_Location, str]], source: str) -> HostList:
    workers: dict[str, int] = {}
    warnings = []
    total = 0
    for location, line in lines:
        for entry in _split_entries(line):
            destinations, count = _parse_entry(entry, location)
            if count == _SSH_PORT and entry.endswith(f":{_SSH_PORT}"):
                warnings.append(
                    f"warning: {entry} means {_SSH_PORT} {location.unit}, not port {_SSH_PORT}; "
                    f"write '{entry.rpartition(':')[0]} slots={_SSH_PORT}' if you want that many"
                )
            total += count * len(destinations)
            if total > MAX_WORKERS:
                raise _too_many_workers(entry, location)
            for destination in destinations:
                workers[destination] = workers.get(destination, 0) + count
    if not workers:
        raise LaunchError(f"A job needs at least one host. Received: none in {source}.")
    return HostList([HostSpec(*item) for item in workers.items()], warnings)


def _split_entries(line: str) -> Iterator[str]:
    """Splits a line at the commas outside brackets. A trailing comma is allowed."""
    line = line.strip().removesuffix(",")
    if not line:
        return
    start, in_brackets = 0, False
    for position, character in enumerate(line):
        if character in "[]":
            in_brackets = character == "["
        elif character == "," and not in_brackets:
            yield line[start:position].strip()
            start = position + 1
    yield line[start:].strip()


def _parse_entry(entry: str, location: _Location) -> tuple[list[str], int]:
    """Returns the destinations of an entry, and the number of workers on each."""
    if not 0 < len(entry) <= _MAX_ENTRY_LENGTH:
        raise _invalid_entry(entry, location)
    target, *options = "=".join(part.strip() for part in entry.split("=")).split()
    destinations, count = _parse_target(target, entry, location)
    for option in options:
        match = _OPTION.fullmatch(option)
        if match is None or (match[1].lower() == "slots" and count):
            raise _invalid_entry(entry, location)
        if match[1].lower() == "slots":
            count = match[2]
    workers = int(count or 1)
    if not 1 <= workers <= MAX_WORKERS:
        raise LaunchError(
            f"The number after a host is its number of {location.unit}, from 1 to {MAX_WORKERS}. "
            f"Received in {location.name}: {entry!r}. For another ssh port, write ssh://HOST:PORT, "
            "or set `Port` in ~/.ssh/config."
        )
    return destinations, workers


def _parse_target(target: str, entry: str, location: _Location) -> tuple[list[str], str | None]:
    if match := _URI_FORM.fullmatch(target):
        return [match["uri"]], match["count"]
    if match := _NAME_FORM.fullmatch(target):
        if match["name"].isdecimal():
            # In "gpu-1,4", the number is meant as a count, but ssh would take it for an address.
            raise _invalid_entry(entry, location)
        names = _expand_ranges(match["name"], entry, location)
        return [(match["user"] or "") + name for name in names], match["count"]
    for form in _IPV6_FORMS:
        if (match := form.fullmatch(target)) and _is_ipv6(match["name"]):
            return [(match["user"] or "") + match["name"]], match["count"]
    raise _invalid_entry(entry, location)


def _expand_ranges(pattern: str, entry: str, location: _Location) -> list[str]:
    sizes = []
    for ranges in re.findall(r"\[(.*?)\]", pattern):
        bounds = [span.split("-") for span in ranges.split(",")]
        lengths = [int(span[-1]) - int(span[0]) + 1 for span in bounds]
        if min(lengths) < 1:
            raise _invalid_entry(entry, location)
        sizes.append(sum(lengths))
    if math.prod(sizes) > MAX_WORKERS:
        raise _too_many_workers(entry, location)
    return list(expand_node_list(pattern))


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _invalid_entry(entry: str, location: _Location) -> LaunchError:
    return LaunchError(
        f"A host must be an ssh destination with an optional number of {location.unit}. Received "
        f"in {location.name}: {entry[:200]!r}. Write it like 10.0.0.1, me@gpu-2:4, "
        "'gpu-3 slots=4', node[01-04]:2 or [fd00::1]:4."
    )


def _too_many_workers(entry: str, location: _Location) -> LaunchError:
    return LaunchError(
        f"A job can have at most {MAX_WORKERS} {location.unit}. Received in {location.name}: "
        f"{entry[:200]!r}, which exceeds that. List fewer hosts or {location.unit}."
    )
