"""Whether a task is on the machine that TF_CONFIG names for it."""

import socket

from tf_syncdist.cluster.ports import host_of, is_loopback, is_own
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.errors import ClusterConfigError


def check_index(role: ClusterRole) -> None:
    """Raises a `ClusterConfigError` if a task has the index of one on another machine.

    Else the task that is right could be refused. An address need not be one of this machine's, as
    with the service of a Kubernetes pod. But then it is not that of another task either.
    """
    own = host_of(role.address)
    if not role.is_named or _is_surely_own(own) or is_own(own):
        return
    for index, address in enumerate(role.workers):
        if _is_surely_own(host_of(address)):
            raise ClusterConfigError(
                f"Expected worker {role.task_index} on the machine that TF_CONFIG names for it, "
                f"{own}. Received: this one, which is that of worker {index}, {address}. Set "
                "`index` in its TF_CONFIG to that of its own task."
            )


def _is_surely_own(host: str) -> bool:
    """Returns whether a host is this machine, without asking a name server."""
    if host.replace(".", "").isdigit() or ":" in host:
        # Every machine has a loopback address.
        return is_own(host) and not is_loopback(host)
    return host.lower() == socket.gethostname().lower()
