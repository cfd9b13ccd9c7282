"""Checks that a task runs on the host that TF_CONFIG assigns to it."""

import socket

from tf_syncdist.cluster.ports import host_of, is_loopback, is_own
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.errors import ClusterConfigError


def check_index(role: ClusterRole) -> None:
    """Raises a `ClusterConfigError` if this task uses the index of a worker on another host.

    Otherwise the aggregator could reject the worker that owns the index. A non-local address alone
    is not an error (it may be a Kubernetes service), so the check fails only if another worker's
    address belongs to this host.
    """
    own = host_of(role.address)
    if not role.is_named or _is_surely_own(own) or is_own(own):
        return
    for index, address in enumerate(role.workers):
        if _is_surely_own(host_of(address)):
            raise ClusterConfigError(
                f"TF_CONFIG assigns worker {role.task_index} to {own}, but this process runs on "
                f"the host of worker {index}, {address}. Correct the task `index` in this host's "
                "TF_CONFIG."
            )


def _is_surely_own(host: str) -> bool:
    """Returns whether a host is this machine, without asking a name server."""
    if host.replace(".", "").isdigit() or ":" in host:
        # Every machine has a loopback address.
        return is_own(host) and not is_loopback(host)
    return host.lower() == socket.gethostname().lower()
