"""Detects a script that replaces the cluster which the launcher has set up for it."""

import os
from pathlib import Path

from tf_syncdist.cluster import roles
from tf_syncdist.cluster.launcher.output import TERMINAL_VARIABLE
from tf_syncdist.errors import ClusterConfigError
from tf_syncdist.worker.membership import say


def check(role: roles.ClusterRole) -> None:
    """Raises a `ClusterConfigError` if `role` is in a cluster that the launcher has not started."""
    # Only the launcher sets this variable.
    if TERMINAL_VARIABLE not in os.environ or roles.is_child_of_worker():
        return
    launched = roles.role_of({"TF_CONFIG": _initial_config()})
    if launched.num_workers == 1:
        return
    # A script may rename the tasks or their hosts, or form groups of them. It may also choose
    # other ports, as long as it keeps the launcher's number of workers and their indices.
    is_other_task = (role.task_index, role.num_workers) != (
        launched.task_index,
        launched.num_workers,
    )
    if role.workers and is_other_task and _ports(role).isdisjoint(_ports(launched)):
        raise ClusterConfigError(
            "Under the launcher, a script must use the launcher's TF_CONFIG. Received: "
            f"workers={list(role.workers)}, from the script's own TF_CONFIG or `cluster_resolver`. "
            "Remove that code, or start each task yourself with `python`."
        )
    if not role.workers and "TF_CONFIG" not in os.environ:
        say(
            "the script has removed the launcher's TF_CONFIG, so each worker trains its own model "
            "on all of the data. Keep the variable, or set it to {} if that is intended"
        )


def _initial_config() -> str:
    """Returns the value that TF_CONFIG had when this process started."""
    try:
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    except OSError:
        return ""
    variables = (entry.partition("=") for entry in entries)
    return next((value for name, _, value in variables if name == "TF_CONFIG"), "")


def _ports(role: roles.ClusterRole) -> set[str]:
    return {address.rpartition(":")[2] for address in role.addresses}
