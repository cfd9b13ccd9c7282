"""Adds the hosts of `--ps_hosts` to those of the workers."""

from collections.abc import Sequence

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote import host_list
from tf_syncdist.cluster.remote.host_list import HostList, HostSpec


def add_ps_hosts(
    worker_hosts: Sequence[HostSpec], text: str | None, num_ps: int, is_elastic: bool
) -> HostList:
    """Returns all hosts of a job, those with workers first, and the warnings about `text`.

    Args:
        worker_hosts: The hosts that run workers.
        text: The value of `--ps_hosts`.
        num_ps: The value of `--num_ps`.
        is_elastic: Whether `--num_workers` is a range.

    Raises:
        LaunchError: If the list is invalid, or conflicts with the other flags.
    """
    if text is None:
        return HostList(list(worker_hosts), [])
    listed = host_list.parse_hosts(text, "--ps_hosts", "`ps` tasks")
    counts = {spec.destination: spec.workers for spec in listed.hosts}
    total = sum(counts.values())
    if num_ps not in (0, total):
        raise LaunchError(
            f"--num_ps must equal the number of tasks in --ps_hosts, which is {total}. Received: "
            f"num_ps={num_ps}, ps_hosts={text}. Remove --num_ps, and give each host its number of "
            "tasks, as in --ps_hosts=cpu-1:2."
        )
    if is_elastic and total > 1:
        raise LaunchError(
            f"An elastic job supports at most one `ps` task. Received: ps_hosts={text}, which has "
            f"{total}. List one host with one task."
        )
    hosts = {spec.destination: spec for spec in worker_hosts}
    for destination, count in counts.items():
        spec = hosts.get(destination, HostSpec(destination, workers=0))
        hosts[destination] = spec._replace(ps_tasks=count)
    return HostList(list(hosts.values()), listed.warnings)
