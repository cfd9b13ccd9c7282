"""Hosts with names of their own, which find each other by name as in a cluster with DNS."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ..hosts import Hosts, why_not

__all__ = ["Machines", "why_not"]

_NAME_SERVER = Path(__file__).parents[1] / "transport" / "name_server.py"

# Mounts are seen by this host's processes only: `ip netns exec` gives them a view of their own.
_BOOT = """
set -e
hostname "$1"
mount --bind "$2" /etc/hosts
[ ! -f "$2.dns" ] || mount --bind "$2.dns" /etc/resolv.conf
shift 2
[ "$TF_CONFIG" ] || unset TF_CONFIG
exec "$@"
"""


class Machines:
    """Hosts that are called something; removed at the end of the `with` block.

    Args:
        names: By host, the names by which others find it, the first of which is its own.
        directory: For their file of names.
        common: Names that stand for several hosts. A name server says so, on a host of its own.

    Attributes:
        addresses: The IP address of each host.
    """

    def __init__(
        self,
        names: Sequence[Sequence[str]],
        directory: Path,
        common: Mapping[str, Sequence[int]] | None = None,
    ) -> None:
        self._names = names
        self._file = directory / "hosts"
        self._hosts = Hosts(len(names) + bool(common), apart=False)
        self.addresses = self._hosts.addresses[: len(names)]
        found = zip(self.addresses, names, strict=True)
        lines = ["127.0.0.1 localhost", *(f"{ip} {' '.join(own)}" for ip, own in found)]
        self._file.write_text("\n".join(lines) + "\n")
        if common:
            server = self._hosts.addresses[-1]
            Path(f"{self._file}.dns").write_text(f"nameserver {server}\n")
            told = {
                name: [self.addresses[host] for host in there] for name, there in common.items()
            }
            command = [sys.executable, str(_NAME_SERVER), server, json.dumps(told)]
            self._hosts.start(len(names), command, directory / "names.log")

    def __enter__(self) -> Machines:
        return self

    def __exit__(self, *_: object) -> None:
        self._hosts.close()

    def kill(self, host: int) -> None:
        """Ends all processes of a host as when its power fails."""
        self._hosts.kill(host)

    def start(
        self,
        host: int,
        command: Sequence[str],
        log: Path,
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> subprocess.Popen[bytes]:
        """Starts a process on a host; see `Hosts.start`."""
        boot = ["unshare", "--uts", "sh", "-c", _BOOT, "sh", self._names[host][0], str(self._file)]
        own = {"TF_CONFIG": "", **(environment or {})}
        return self._hosts.start(host, [*boot, *command], log, own, directory)
