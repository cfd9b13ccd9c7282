"""Builds the tasks of a job on prepared hosts. No I/O."""

from collections.abc import Sequence

from tf_syncdist.cluster.launcher import call_files
from tf_syncdist.cluster.launcher.environment import tf_config
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.ports import ANY_HOST, STATUS_PORT_VARIABLE
from tf_syncdist.cluster.remote.files.project import Project
from tf_syncdist.cluster.remote.remote_host import RemoteHost
from tf_syncdist.cluster.roles import JOIN_VARIABLE


def initial_tasks(
    hosts: Sequence[RemoteHost], project: Project, has_status_page: bool
) -> list[Task]:
    """Returns the workers in the order of the hosts, then the `ps` tasks, numbered round-robin."""
    workers: list[Task] = []
    for host in hosts:
        workers += _workers_of(host, project, first_index=len(workers))
    for task in workers:
        task.env = {**task.env, **call_files.worker_variables(task.index)}
    aggregators = _ps_tasks(hosts)
    cluster = [task.address for task in workers], [task.address for task in aggregators]
    for task in (*workers, *aggregators):
        config = tf_config(task.task_type, task.index, *cluster)
        task.env = {**task.env, "TF_CONFIG": config, STATUS_PORT_VARIABLE: "0"}
    if has_status_page:
        # Every host serves a page, because any of them may become the coordinator.
        for host in hosts:
            own_ps = [task for task in aggregators if task.place is host]
            for owner in own_ps[:1] or [task for task in workers if task.place is host]:
                owner.env = {**owner.env, STATUS_PORT_VARIABLE: str(host.status_port)}
    return [*workers, *aggregators]


def joining_workers(
    host: RemoteHost, project: Project, first_index: int, initial: Sequence[Task]
) -> list[Task]:
    """Returns the worker tasks for a host that is added to a running elastic job."""
    workers = _workers_of(host, project, first_index)
    for task in workers:
        task.env = {**task.env, JOIN_VARIABLE: ",".join(other.address for other in initial)}
    return workers


def _workers_of(host: RemoteHost, project: Project, first_index: int) -> list[Task]:
    prepared = host.prepared
    command = [prepared.python, *(project.command if host.is_local else project.remote_command)]
    return [
        _task(host, "worker", first_index + slot, command, variables, prepared.ports[slot])
        for slot, variables in enumerate(prepared.worker_variables)
    ]


def _ps_tasks(hosts: Sequence[RemoteHost]) -> list[Task]:
    slots = [(host, slot) for host in hosts for slot in range(host.spec.ps_tasks)]
    # `ps` 0 is the coordinator, so it gets a host without workers if there is one.
    slots.sort(key=lambda pair: (pair[1], pair[0].spec.workers > 0))
    return [_ps_task(index, host, slot) for index, (host, slot) in enumerate(slots)]


def _ps_task(index: int, host: RemoteHost, slot: int) -> Task:
    port = host.prepared.ports[host.spec.workers + slot]
    command = [*host.prepared.aggregator_command, f"--port={port}", f"--host={ANY_HOST}"]
    return _task(host, "ps", index, command, {}, port)


def _task(
    host: RemoteHost, task_type: str, index: int, command: list[str], env: dict[str, str], port: int
) -> Task:
    address = f"[{host.address}]" if ":" in host.address else host.address
    return Task(task_type, index, command, env, port, host=address, place=host)
