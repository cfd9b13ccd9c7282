"""Fetches the status page from whichever host has the coordinator shard, also after a failover."""

import json
import time
from collections.abc import Sequence
from concurrent import futures

from tf_syncdist.cluster.agent import protocol
from tf_syncdist.cluster.remote.remote_host import RemoteHost
from tf_syncdist.cluster.remote.ssh.channel import AgentError, HostLostError

_REPLY_SECONDS = 5.0
_UNRESPONSIVE_SECONDS = 3 * protocol.HEARTBEAT_SECONDS

# How long the coordinator's location is trusted before all hosts are asked again.
_CACHE_SECONDS = 5.0


class StatusProxy:
    """Answers requests for the status page, on any thread."""

    def __init__(self, hosts: Sequence[RemoteHost]) -> None:
        self._hosts = list(hosts)
        self._coordinator: RemoteHost | None = None
        self._found_at = 0.0

    def fetch(self, path: str) -> tuple[str, str, int]:
        """Returns the text, content type and HTTP status of a path."""
        response = None
        if time.monotonic() < self._found_at + _CACHE_SECONDS:
            response = self._fetch_from_coordinator(path)
        if response is None:
            self._coordinator, self._found_at = self._find_coordinator(), time.monotonic()
            response = self._fetch_from_coordinator(path)
        if response is None:
            return "No aggregator of the job responds.\n", "text/plain", 502
        return response.text, response.content_type, response.status

    def _fetch_from_coordinator(self, path: str) -> protocol.HttpResponse | None:
        host = self._coordinator
        return _fetch_all([host], path).get(host) if host else None

    def _find_coordinator(self) -> RemoteHost | None:
        ranks = {}
        for host, response in _fetch_all(self._hosts, "/status.json").items():
            if response.status == 200:
                status = json.loads(response.text)
                # A former coordinator still reports shard 0, but fewer rounds.
                ranks[host] = status.get("shard") == 0, status.get("rounds", 0)
        return max(ranks, key=ranks.__getitem__, default=None)


def _fetch_all(hosts: Sequence[RemoteHost], path: str) -> dict[RemoteHost, protocol.HttpResponse]:
    """Returns the responses of the hosts that answer in time."""
    replies = {
        host: host.channel.call(protocol.FetchStatus(host.address, host.status_port, path))
        for host in hosts
        if host.channel.silent_seconds < _UNRESPONSIVE_SECONDS
    }
    futures.wait(replies.values(), _REPLY_SECONDS)
    responses = {}
    for host, reply in replies.items():
        try:
            responses[host] = reply.result(0)
        except AgentError, HostLostError, TimeoutError:
            continue
    return responses
