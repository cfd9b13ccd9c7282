"""Connects to hosts that are added to the host file while an elastic job runs."""

import queue
import threading
from collections.abc import Callable, Iterator, Sequence

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote.host_list import HostList, HostSpec
from tf_syncdist.cluster.remote.preflight import Preflight, PreflightError
from tf_syncdist.cluster.remote.remote_host import RemoteHost
from tf_syncdist.cluster.remote.ssh.channel import HostLostError


class Additions:
    """Runs the preflight checks of new hosts in the background.

    Args:
        read_hosts: Reads the host list again.
        preflight: Admits hosts.
        hosts: The hosts of the job. The caller appends those that `poll` yields.
        log: Prints a line of the launcher.
    """

    def __init__(
        self,
        read_hosts: Callable[[], HostList],
        preflight: Preflight,
        hosts: Sequence[RemoteHost],
        log: Callable[[str], None],
    ) -> None:
        self._read_hosts = read_hosts
        self._preflight = preflight
        self._hosts = hosts
        self._log = log
        self._admitted: queue.SimpleQueue[RemoteHost] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def connect(self) -> bool:
        """Starts to connect to new hosts; returns whether there are any."""
        if (self._thread and self._thread.is_alive()) or not self._admitted.empty():
            return True
        known = {host.spec.destination for host in self._hosts}
        try:
            new = [spec for spec in self._read_hosts().hosts if spec.destination not in known]
        except LaunchError as error:
            self._log(str(error))
            return False
        if new:
            self._thread = threading.Thread(target=self._admit, args=(new,), daemon=True)
            self._thread.start()
        return bool(new)

    def poll(self) -> Iterator[RemoteHost]:
        """Yields the hosts that have passed their checks since the previous call."""
        while not self._admitted.empty():
            yield self._admitted.get()

    def _admit(self, specs: Sequence[HostSpec]) -> None:
        try:
            for host in self._preflight.admit(specs, running=list(self._hosts)):
                self._admitted.put(host)
        except (PreflightError, HostLostError, LaunchError) as error:
            self._log(f"no host was added:\n{error}")
