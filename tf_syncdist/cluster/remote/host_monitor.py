"""Watches the heartbeats of a running job's hosts, and logs outages and recoveries."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from tf_syncdist.cluster.agent.protocol import HEARTBEAT_SECONDS
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.remote.remote_host import DOWN_SECONDS, RemoteHost


def consequence(lost: Collection[int], remaining: Collection[int], has_ps: bool = False) -> str:
    """Returns log text on whether the `remaining` workers can continue after a host is lost.

    See docs/guarantees.md for the majority rule. `has_ps` is whether the job has `ps` tasks, none
    of which has been lost or restarted.
    """
    if not remaining:
        return "no other worker is left"
    if not lost:
        return "the workers will fail over to another aggregator"
    is_tie_won = len(remaining) == len(lost) and (has_ps or min(remaining) < min(lost))
    if len(remaining) > len(lost) or is_tie_won:
        return "the other workers continue"
    return "the other workers wait, because they are not a majority"


def _worker_indices(tasks: Iterable[Task]) -> list[int]:
    return [task.index for task in tasks if task.task_type == "worker"]


class HostMonitor:
    """Turns missed heartbeats into log lines. Each `Channel` enforces the timeout itself."""

    def __init__(self, hosts: Sequence[RemoteHost], timeout_seconds: float) -> None:
        self._hosts = hosts
        self._timeout_seconds = timeout_seconds
        self._warning_seconds = min(DOWN_SECONDS, 0.8 * timeout_seconds)
        self._reported: set[RemoteHost] = set()
        self._down: set[RemoteHost] = set()
        self._reattachments: dict[RemoteHost, int] = {}

    def poll(self) -> Iterator[str]:
        """Yields a log line for each change since the previous call."""
        down = {host for host in self._hosts if host.is_down}
        for host in down ^ self._down:
            host.announce_state(host in down)
        self._down = down
        busy = [host for host in self._hosts if host.running_tasks]
        self._reported &= set(busy)
        for host in busy:
            silence = host.channel.silent_seconds
            count = host.channel.reattachments
            if count > self._reattachments.get(host, 0):
                yield f"reattached to {host.name} with a new ssh connection; its tasks continue"
            self._reattachments[host] = count
            if silence > self._warning_seconds and host not in self._reported:
                yield self._report_silence(host, busy)
            elif 0 < silence < HEARTBEAT_SECONDS and host in self._reported:
                self._reported.remove(host)
                yield f"{host.name} responds again"

    def _report_silence(self, host: RemoteHost, busy: Sequence[RemoteHost]) -> str:
        # Hosts that were cut off together sent their last heartbeats at slightly different times.
        threshold = self._warning_seconds - 2 * HEARTBEAT_SECONDS
        silent = [other for other in busy if other.channel.silent_seconds > threshold]
        self._reported.update(silent)
        seconds = host.channel.silent_seconds
        remaining_seconds = max(0.0, self._timeout_seconds - seconds)
        # Hosts without tasks keep sending heartbeats, which prove that the launcher is connected.
        connected = [other for other in self._hosts if not other.channel.lost]
        if all(other.channel.silent_seconds > threshold for other in connected):
            return (
                f"no host has responded for {seconds:.0f} s, so the launcher may have lost its "
                f"network; the job ends in {remaining_seconds:.0f} s unless the connections "
                "recover (--host_timeout_seconds)"
            )
        lost = [task for other in silent for task in other.running_tasks]
        remaining = [task for other in busy if other not in silent for task in other.running_tasks]
        intact = sum(task.task_type == "ps" and not task.restarts for task in remaining)
        has_ps = 0 < intact == sum(other.spec.ps_tasks for other in self._hosts)
        outcome = consequence(_worker_indices(lost), _worker_indices(remaining), has_ps)
        return (
            f"no heartbeat from {', '.join(other.name for other in silent)} for {seconds:.0f} s "
            f"({', '.join(task.name for task in lost)}); {outcome}. The unreachable "
            f"tasks end in {remaining_seconds:.0f} s unless the connection recovers"
        )
