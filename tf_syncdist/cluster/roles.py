"""Roles and addresses, from TF_CONFIG, Slurm or any other cluster resolver of tf.distribute."""

import itertools
import json
import multiprocessing
import os
import re
import socket
import sys
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from tf_syncdist.cluster.ports import machine_of
from tf_syncdist.errors import ClusterConfigError

if TYPE_CHECKING:
    import tensorflow as tf


# A step's ports have to be known to all of its tasks, and should not be those of another step on
# the same node. They are below those that outgoing connections use.
SLURM_PORTS_PER_BLOCK = 16
SLURM_PORT_BLOCKS = range(20_000, 30_000, SLURM_PORTS_PER_BLOCK)
SLURM_PORT_VARIABLE = "TF_SYNCDIST_SLURM_PORT"
_MIN_PORT, _MAX_PORT = 1024, 65_000
_JOBS_BETWEEN_STEPS = 101
_TELLS = re.compile("SLURM_(STEP_|PROCID|NODEID|LOCALID|DIST|JOB_ID)")


def slurm_step(environment: Mapping[str, str], may_grow: bool = False) -> dict[str, Any]:
    """Returns what TF_CONFIG would say of a task that `srun` has started as one of several.

    It is empty if there is no such step. A single task is one if others may come later.

    Example:

    >>> step = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2"}
    >>> nodes = {"SLURM_STEP_NODELIST": "n[9-10]", "SLURM_STEP_TASKS_PER_NODE": "1(x2)"}
    >>> own = {"SLURM_PROCID": "1", "SLURM_NODEID": "1", "SLURM_LOCALID": "0"}
    >>> slurm_step({**step, **nodes, **own})["cluster"]
    {'worker': ['n9:20112', 'n10:20112']}
    """
    # A batch script has variables of a task, too, but none of a step.
    num_tasks = environment.get("SLURM_STEP_NUM_TASKS", "")
    if num_tasks in ("", "1") and not (num_tasks and may_grow):
        return {}
    given_port = _given_port(environment)
    try:
        index = int(environment["SLURM_PROCID"])
        own_place = int(environment["SLURM_NODEID"]), int(environment["SLURM_LOCALID"])
        nodes = list(expand_node_list(environment["SLURM_STEP_NODELIST"]))
        job, step = int(environment["SLURM_JOB_ID"]), int(environment["SLURM_STEP_ID"])
        block = (job + _JOBS_BETWEEN_STEPS * step) % len(SLURM_PORT_BLOCKS)
        first_port = given_port or SLURM_PORT_BLOCKS[block]
        places = _places(environment)
        workers = [f"{nodes[node]}:{first_port + task}" for node, task in places]
        is_known = places[index] == own_place
    except KeyError, ValueError, IndexError:
        is_known = False
    if not is_known:
        received = {name: value for name, value in environment.items() if _TELLS.match(name)}
        raise ClusterConfigError(
            "The Slurm job step must use the task distribution block, cyclic or plane. Received: "
            f"{received}. Set TF_CONFIG for each task, or TF_CONFIG={{}} to train each task "
            "independently."
        )
    return {"cluster": {"worker": workers}, "task": {"type": "worker", "index": index}}


def _given_port(environment: Mapping[str, str]) -> int | None:
    text = environment.get(SLURM_PORT_VARIABLE)
    if text is None:
        return None
    if not (re.fullmatch("[0-9]{1,5}", text) and _MIN_PORT <= int(text) <= _MAX_PORT):
        raise ClusterConfigError(
            f"{SLURM_PORT_VARIABLE} must be a port from {_MIN_PORT} to {_MAX_PORT}. Received: "
            f"{SLURM_PORT_VARIABLE}={text!r}. Set it as examples/slurm/train.sbatch does, or "
            "unset it."
        )
    return int(text)


def expand_node_list(nodes: str) -> Iterator[str]:
    """Yields the names in a list such as "login,n[08-10,12]"."""
    for part in re.findall(r"(?:\[[^]]*\]|[^][,])+", nodes):
        pieces = re.findall(r"\[([^]]*)\]|([^][]+)", part)
        choices = [_numbers(ranges) if ranges else [text] for ranges, text in pieces]
        yield from map("".join, itertools.product(*choices))


def _numbers(ranges: str) -> Iterator[str]:
    for span in ranges.split(","):
        first, _, last = span.partition("-")
        for number in range(int(first), int(last or first) + 1):
            yield str(number).zfill(len(first))


def _places(environment: Mapping[str, str]) -> list[tuple[int, int]]:
    counts = re.findall(r"(\d+)(?:\(x(\d+)\))?", environment["SLURM_STEP_TASKS_PER_NODE"])
    per_node = [int(count) for count, times in counts for _ in range(int(times or 1))]
    distribution = re.split(r"\W", environment.get("SLURM_DISTRIBUTION", "block"))[0]
    # So many tasks go to a node before the next node has its turn.
    turns = {"block": max(per_node), "cyclic": 1}
    turn = turns.get(distribution) or int(environment["SLURM_DIST_PLANESIZE"])
    places = [(node, task) for node, count in enumerate(per_node) for task in range(count)]
    return sorted(places, key=lambda place: (place[1] // turn, place))


_WORKER_VARIABLE = "TF_SYNCDIST_PARENT_WORKER"

JOIN_VARIABLE = "TF_SYNCDIST_JOIN"


class Standby(NamedTuple):
    """A service that can take the job over; the workers of its machine are lost with it."""

    address: str
    workers: tuple[int, ...]
    is_ps: bool = False


class ClusterRole(NamedTuple):
    """What this process is, and where the others are.

    A `chief` or `master` task is worker 0. There are no `workers` for a single one without cluster.
    There can be `most_workers`, if more than the cluster names.
    """

    task_type: str
    task_index: int
    workers: tuple[str, ...]
    aggregators: tuple[str, ...]
    most_workers: int = 0

    @property
    def num_workers(self) -> int:
        return max(1, len(self.workers), self.most_workers)

    @property
    def is_named(self) -> bool:
        """Whether the cluster names this task."""
        return self.is_aggregator or self.task_index < max(1, len(self.workers))

    @property
    def is_aggregator(self) -> bool:
        return self.task_type == "ps"

    @property
    def service_addresses(self) -> tuple[str, ...]:
        """Where the aggregation service is: the `ps` tasks, or else worker 0's own address."""
        return self.aggregators or self.workers[:1]

    @property
    def standbys(self) -> tuple[Standby, ...]:
        """Where the service can be: the `ps` tasks, then the first worker of each other machine.

        Empty if there is one machine.
        """
        machines: dict[str, list[int]] = {machine_of(address): [] for address in self.aggregators}
        for worker, address in enumerate(self.workers):
            machines.setdefault(machine_of(address), []).append(worker)
        if len(machines) < 2:
            return ()
        tasks = [Standby(a, tuple(machines[machine_of(a)]), True) for a in self.aggregators]
        with_ps = set(map(machine_of, self.aggregators))
        others = [there for machine, there in machines.items() if machine not in with_ps]
        return (*tasks, *(Standby(self.workers[there[0]], tuple(there)) for there in others))

    @property
    def neighbours(self) -> tuple[int, ...]:
        """The workers on the machine of this one, which is among them."""
        if not self.is_named:
            return (self.task_index,)
        machines = [machine_of(address) for address in self.workers]
        return tuple(w for w, there in enumerate(machines) if there == machine_of(self.address))

    @property
    def served_by(self) -> tuple[str, ...]:
        """What people call the task at each of `service_addresses`."""
        return tuple(f"ps {i}" for i, _ in enumerate(self.aggregators)) or ("worker 0",)

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.workers + self.aggregators

    @property
    def address(self) -> str:
        if not self.is_named:
            return socket.gethostname()
        return (self.aggregators if self.is_aggregator else self.workers)[self.task_index]


SINGLE_WORKER = ClusterRole("worker", 0, (), ())

# In place of `cluster` in the TF_CONFIG of Kubeflow's dynamic workers.
_SPARSE = "sparseCluster"


def reserve_worker_mark() -> None:
    """Creates the environment variable of `mark_as_worker`. Call it before gRPC starts.

    Adding a variable can free the C library's table while one of gRPC's threads reads it, which
    crashes the process. Changing the value of an existing variable frees nothing.
    """
    os.environ.setdefault(_WORKER_VARIABLE, "")


def mark_as_worker(is_in_job: bool) -> None:
    """Tells the processes that this one starts whether it is in a job; see `is_child_of_worker`."""
    if is_in_job:
        os.environ[_WORKER_VARIABLE] = f"{os.getpid()} {os.environ.get('TF_CONFIG', '')}"
    else:
        os.environ[_WORKER_VARIABLE] = ""


def is_child_of_worker() -> bool:
    """Returns whether a worker has started this process with `multiprocessing`, as to load data.

    Such a process inherits the cluster spec and, unless it was forked, imports the script again.
    It must neither join the job in the worker's place nor draw the worker's random numbers.
    """
    pid, _, config = os.environ.get(_WORKER_VARIABLE, "").partition(" ")
    if pid in ("", str(os.getpid())) or config != os.environ.get("TF_CONFIG", ""):
        return False
    # `parent_process` is set only after a spawned child has imported the script, and never in
    # the fork server, which imports it too.
    is_starting = any("from multiprocessing." in word for word in sys.orig_argv)
    return is_starting or multiprocessing.parent_process() is not None


def resolve(cluster_resolver: Any = None, may_grow: bool = False) -> ClusterRole:
    """Returns the role of this process, to whose job workers may come that no cluster names."""
    if is_child_of_worker():
        return _role({})
    if cluster_resolver is None:
        return _role(_config_in(os.environ, may_grow))
    # `SlurmClusterResolver` knows its task only after this call.
    cluster = cluster_resolver.cluster_spec().as_dict()
    task = {"type": cluster_resolver.task_type, "index": cluster_resolver.task_id}
    config = {"cluster": cluster, "task": task}
    if not config["cluster"] and type(cluster_resolver).__name__ == "TFConfigClusterResolver":
        # It knows nothing of sparse clusters.
        config[_SPARSE] = _config_in(os.environ).get(_SPARSE)
    return _role(config)


def role_of(environment: Mapping[str, str]) -> ClusterRole:
    """Returns the role that TF_CONFIG or Slurm describes; without them, that of a single worker."""
    return _role(_config_in(environment))


def resolver_of(role: ClusterRole) -> tf.distribute.cluster_resolver.ClusterResolver:
    """Returns a cluster resolver that tells what the environment says now, whatever it says later.

    Programs ask a strategy's resolver for `task_type` and `task_id` to find out who writes files.
    Without TF_CONFIG or a step of Slurm it tells of worker 0 in an empty cluster, and to a worker
    that no cluster names of this one alone.
    """
    import tensorflow as tf

    config = _config_in(os.environ)
    if not role.is_named:
        config = {
            "cluster": {"worker": {role.task_index: role.address}},
            "task": {"type": "worker", "index": role.task_index},
        }
    task = config.get("task") or {}
    return tf.distribute.cluster_resolver.SimpleClusterResolver(
        tf.train.ClusterSpec(config.get("cluster") or {}),
        task_type=task.get("type") or "worker",
        task_id=int(task.get("index") or 0),
        rpc_layer=config.get("rpc_layer") or "grpc",
    )


def _role(config: Mapping[str, Any]) -> ClusterRole:
    task = config.get("task") or {}
    task_type, task_index = str(task.get("type")), task.get("index")
    if task_type == "evaluator":
        # Some writers of TF_CONFIG leave it out of the cluster, others give it one of its own.
        raise ClusterConfigError(
            "Expected a task that takes part in the training. Received: an `evaluator` task, which "
            "needs no strategy. Build its model without `strategy.scope()`, and let it evaluate "
            "the checkpoints that worker 0 saves."
        )
    if config.get(_SPARSE) and not config.get("cluster"):
        # An update is the mean over a known number of workers.
        raise ClusterConfigError(
            f"TF_CONFIG must contain `cluster`, which lists all workers. Received: `{_SPARSE}`, "
            "which Kubeflow writes for `enableDynamicWorker: true`. Remove that setting from the "
            "TFJob; workers can join late and rejoin without it."
        )
    return role_in(config.get("cluster") or {}, task_type, task_index)


def role_in(cluster: dict[str, list[str]], task_type: str, task_index: int | None) -> ClusterRole:
    jobs = {name: tuple(_addresses(tasks)) for name, tasks in cluster.items()}
    unknown = sorted(set(jobs) - {"chief", "master", "worker", "ps", "evaluator"})
    if unknown:
        raise ClusterConfigError(
            "Expected the jobs `worker`, `chief` and `ps` in the cluster. "
            f"Received: {', '.join(unknown)}. Rename them; `ps` tasks are the aggregator."
        )
    chiefs = jobs.get("chief", ()) + jobs.get("master", ())
    workers = chiefs + jobs.get("worker", ())
    if not workers:
        if jobs.get("ps"):
            raise ClusterConfigError(
                "Expected at least one `worker` task in the cluster. Received: only `ps` tasks."
            )
        return SINGLE_WORKER
    index = int(task_index or 0)
    if task_type not in jobs or not 0 <= index < len(jobs[task_type]):
        sizes = {name: len(tasks) for name, tasks in jobs.items()}
        raise ClusterConfigError(
            f"Expected a task of the cluster, which has {sizes}. Received: task type "
            f'{task_type!r}, index {task_index!r}. Set "task" in TF_CONFIG to '
            '{"type": "worker", "index": I} with I counted from 0.'
        )
    # TensorFlow 1 called the chief `master`; Kubeflow and SageMaker still write that.
    if task_type == "worker":
        index += len(chiefs)
    elif task_type == "master":
        index += len(jobs.get("chief", ()))
    kind = "ps" if task_type == "ps" else "worker"
    return ClusterRole(kind, index, workers, jobs.get("ps", ()))


def _addresses(tasks: dict[str, str] | list[str]) -> list[str]:
    if isinstance(tasks, dict):
        return [tasks[i] for i in sorted(tasks, key=int)]
    return list(tasks)


def _config_in(environment: Mapping[str, str], may_grow: bool = False) -> dict[str, Any]:
    """Returns what TF_CONFIG says, or what it would if Slurm wrote it."""
    text = environment.get("TF_CONFIG", "").strip()
    if not text:
        return slurm_step(environment, may_grow)
    config: Any = None
    why_not = ""
    try:
        config = json.loads(text)
    except ValueError as e:
        why_not = f" ({e})"
    cluster = config.get("cluster", {}) if isinstance(config, dict) else None
    if not isinstance(cluster, dict):
        raise ClusterConfigError(
            'Expected TF_CONFIG to be JSON, an object such as {"cluster": {"worker": '
            '["127.0.0.1:5000", "127.0.0.1:5001"]}, "task": {"type": "worker", "index": 0}}. '
            f"Received: {text[:200]!r}{why_not}."
        )
    for name, tasks in cluster.items():
        addresses = tasks.values() if isinstance(tasks, dict) else tasks
        is_known = isinstance(tasks, list) or (
            isinstance(tasks, dict) and all(index.isdigit() for index in tasks)
        )
        if not is_known or not all(map(is_address, addresses)):
            raise ClusterConfigError(
                f'Expected a list of "host:port" for job {name!r} in TF_CONFIG. '
                f"Received: {tasks!r}."
            )
    task = config.get("task", {})
    is_whole = isinstance(task, dict) and "type" in task and str(task.get("index")).isdigit()
    if cluster and not is_whole:
        raise ClusterConfigError(
            'Expected "task": {"type": ..., "index": I} in TF_CONFIG, with I counted from 0, since '
            f"it has a cluster. Received: task={task!r}."
        )
    return config


def is_address(text: object) -> bool:
    host, _, port = text.rpartition(":") if isinstance(text, str) else ("", "", "")
    return bool(host) and port.isdigit()
